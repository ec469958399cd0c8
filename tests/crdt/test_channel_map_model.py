"""`ChannelMap` against an add-wins set with tombstones."""

import copy
from dataclasses import dataclass
from random import Random

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from crdtpubsub import ChannelMap

CHANNELS = ("x", "y")
replicas = st.integers(0, 2)
channels = st.sampled_from(CHANNELS)


@dataclass(frozen=True)
class Model:
    """A state or a delta. An add is `(number of the write, channel, client or None)`."""

    adds: frozenset = frozenset()
    tombstones: frozenset = frozenset()
    writes: frozenset = frozenset()
    earlier_writes: frozenset = frozenset()

    def __or__(self, other):
        return Model(**{name: value | vars(other)[name] for name, value in vars(self).items()})

    @property
    def live(self):
        return self.adds - self.tombstones


def shown_by(adds):
    pairs = {(channel, client) for _, channel, client in adds if client}
    return pairs | {channel for _, channel, _ in adds}


def shown(real):
    pairs = {(channel, client) for channel in CHANNELS for client in real.clients(channel)}
    return pairs | set(real.channels())


def merge_and_check_changes(real, data):
    before = shown(real)
    changed = []
    is_new = real.merge(data, on_change=changed.append)
    differences = before ^ shown(real)
    assert changed == sorted({item if item in CHANNELS else item[0] for item in differences})
    return is_new


class MapsAgainstTombstones(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.maps = [ChannelMap() for _ in range(3)]
        self.models = [Model()] * 3
        self.everything = Model()
        self.deltas = []
        self.states = []

    def record(self, at, data, channel, clients, *, adds=False):
        model = self.models[at]
        number = len(self.deltas)
        delta = Model(
            frozenset((number, channel, client) for client in clients if adds),
            frozenset(add for add in model.live if add[1] == channel and add[2] in clients),
            frozenset([number]),
            model.writes | model.earlier_writes,
        )
        self.models[at] |= delta
        self.everything |= delta
        self.deltas.append((data, delta))

    @rule(at=replicas, channel=channels)
    def add_channel(self, at, channel):
        self.record(at, self.maps[at].add_channel(channel), channel, [None], adds=True)

    @rule(at=replicas, channel=channels, client=st.sampled_from("uv"))
    def add_client(self, at, channel, client):
        self.record(at, self.maps[at].add_client(channel, client), channel, [client], adds=True)

    @rule(at=replicas, channel=channels)
    def del_channel(self, at, channel):
        self.record(at, self.maps[at].del_channel(channel), channel, [None, "u", "v"])
        assert channel not in self.maps[at].channels()

    @rule(at=replicas, channel=channels, client=st.sampled_from("uv"))
    def del_client(self, at, channel, client):
        self.record(at, self.maps[at].del_client(channel, client), channel, [client])
        assert client not in self.maps[at].clients(channel)

    @precondition(lambda self: self.deltas)
    @rule(at=replicas, number=st.integers(0, 1000))
    def merge_bytes(self, at, number):
        sent = self.deltas + self.states
        data, model = sent[number % len(sent)]
        before = self.maps[at].to_bytes()
        is_new = merge_and_check_changes(self.maps[at], data)
        assert is_new == (self.maps[at].to_bytes() != before)
        assert not self.maps[at].merge(data)
        self.models[at] |= model

    @rule(at=replicas, source=replicas)
    def merge_map(self, at, source):
        reverse = copy.copy(self.maps[source])
        reverse.merge(self.maps[at])
        merge_and_check_changes(self.maps[at], self.maps[source])
        assert self.maps[at] == reverse
        self.models[at] |= self.models[source]

    @rule(at=replicas, source=replicas)
    def merge_delta_for_digest(self, at, source):
        expected = copy.copy(self.maps[at])
        is_new = expected.merge(self.maps[source])
        delta = self.maps[source].delta_for(self.maps[at].digest())
        assert merge_and_check_changes(self.maps[at], delta) == is_new
        assert self.maps[at] == expected
        self.models[at] |= self.models[source]

    @rule(at=replicas, source=replicas)
    def save_and_load(self, at, source):
        data = self.maps[source].to_bytes()
        self.states.append((data, self.models[source]))
        self.maps[at] = ChannelMap.from_bytes(data)
        self.models[at] = self.models[source]
        assert self.maps[at] == self.maps[source]

    @invariant()
    def maps_show_what_their_models_show(self):
        for real, model in zip(self.maps, self.models, strict=True):
            real._members.check()
            for channel in CHANNELS:
                clients = real.clients(channel)
                assert real.count(channel) == len(clients)
                assert tuple(name for name in "uv" if real.has_client(channel, name)) == clients
            if model.earlier_writes <= model.writes:
                assert shown(real) == shown_by(model.live)
            else:  # a map may infer a missing deletion from a later add
                never_deleted = model.adds - self.everything.tombstones
                assert shown_by(never_deleted) <= shown(real) <= shown_by(model.adds)

    def teardown(self):
        for real in self.maps:
            for data, _ in reversed(self.deltas):
                real.merge(data)
            assert shown(real) == shown_by(self.everything.live)
        assert len({real.to_bytes() for real in self.maps}) == 1


TestMapsAgainstTombstones = MapsAgainstTombstones.TestCase


def test_on_change_agrees_with_the_lists_while_deltas_are_lost_and_reordered():
    """Short histories seldom merge a deletion of something that the map lists. This one does."""
    rng = Random(1)
    maps = [ChannelMap() for _ in range(3)]
    deltas = []
    for _ in range(1000):
        writer, reader = rng.sample(maps, 2)
        channel = rng.choice(CHANNELS)
        if rng.random() < 0.5:
            deltas.append(rng.choice([writer.add_channel, writer.del_channel])(channel))
        else:
            write = rng.choice([writer.add_client, writer.del_client])
            deltas.append(write(channel, rng.choice("uv")))
        merge_and_check_changes(reader, rng.choice([*deltas[-4:], writer]))
