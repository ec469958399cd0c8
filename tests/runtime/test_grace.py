"""`watch(grace_s=...)` against a plain model, on injected time, and the size of its steps."""

from contextlib import ExitStack
from itertools import count
from math import inf

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from crdtpubsub import Member, Snapshot, SyncNode
from crdtpubsub.testing import private_cluster
from tests.conftest import NIGHTLY, scaled
from tests.support.faults import hide
from tests.support.internals import reader_of
from tests.support.interrupts import interrupted
from tests.support.membership_faults import WatchClock, overflow
from tests.support.nodes import WAIT_S, wait_until

pytestmark = pytest.mark.net

GRACE_S = 60


def items(watch):
    """Return all that a reader gets without waiting."""
    reader = reader_of(watch)
    found = [reader.advance()]
    while reader.ready and not reader.ended:
        found.append(reader.advance())
        assert len(found) < 1000, "the reader stays ready"
    return [item for item in found if item is not None]


def id_of(member):
    return member.channel, member.id


class Model:
    """The rule, for ids only: an id is listed until it was absent for `GRACE_S` without a break."""

    def __init__(self):
        self.listed = {}  # until when
        self.seen = set()  # present at some moment since the last read

    def read(self, present, now):
        """Return the ids that joined, and those that left."""
        before = set(self.listed)
        for id in self.seen | present | {id for id in before if self.listed[id] == inf}:
            self.listed[id] = inf if id in present else now + GRACE_S
        self.listed = {id: until for id, until in self.listed.items() if until > now}
        self.seen = set()
        return self.listed.keys() - before, before - self.listed.keys()


class Reader:
    """Keeps the two dicts of the guide."""

    def __init__(self):
        self.by_id = {}
        self.by_node = {}

    def apply(self, item):
        if isinstance(item, Snapshot):
            self.by_id = {id_of(m): m for m in item.members}
            self.by_node = {(m.node, *id_of(m)): m for m in item.members}
            assert [*self.by_node.values()] == [self.by_node[key] for key in sorted(self.by_node)]
            assert len(self.by_node) == len(item.members)
            return
        everybody = (*item.joined, *item.left, *item.updated, *item.superseded)
        assert len({(m.node, *id_of(m)) for m in everybody}) == len(everybody) > 0
        assert {*map(id_of, item.superseded)} <= {*map(id_of, item.updated)}
        for member in item.left:
            del self.by_id[id_of(member)]
        for member in (*item.left, *item.superseded):
            del self.by_node[member.node, *id_of(member)]
        for member in (*item.joined, *item.updated):
            assert (id_of(member) in self.by_id) == (member in item.updated)
            self.by_id[id_of(member)] = self.by_node[member.node, *id_of(member)] = member


@pytest.fixture(scope="module")
def cluster():
    with private_cluster(), ExitStack() as stack:
        made = [stack.enter_context(SyncNode()) for _ in range(3)]
        for node in made:
            node.met(2, timeout=WAIT_S)
        yield made


def membership(node, channel="a", id="ann"):
    return "toggle", node, channel, id


MEMBERS = st.integers(0, 2), st.sampled_from("aaab"), st.sampled_from(["ann", "ann", "bob"])

STEPS = st.one_of(
    st.builds(membership, *MEMBERS),
    st.builds(membership, st.integers(0, 1)),
    st.tuples(st.just("read"), st.sampled_from([0, 1, 20, 39, 59, 60])),
    st.tuples(st.just("read"), st.sampled_from([20, 40])),
    st.tuples(st.just("update"), *MEMBERS),
    st.sampled_from([("sleep", 60), ("overflow",), ("down and up",)]),
)

_prefixes = count()

ANN, ANN_THERE, LATER = membership(0), membership(1), ("read", 40)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@settings(
    max_examples=scaled(15) if NIGHTLY else 5,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(st.lists(STEPS, min_size=10, max_size=40), st.sampled_from([0, 20]))
@example([ANN, LATER, ANN, LATER, ANN, ANN, LATER, LATER], 20)  # a return within an interval
@example([ANN, LATER, ANN, LATER, ANN_THERE, ("sleep", 60), LATER], 0)  # a return in the backlog
@example([ANN, ANN_THERE, LATER, ANN_THERE, LATER], 0)  # the newer of two leaves
@example([ANN, LATER, ANN, LATER, ("overflow",), LATER, ("overflow",), LATER], 0)
def test_watch_follows_the_model(cluster, steps, interval):
    here, prefix = cluster[0], f"{next(_prefixes)}."
    model, reader, read_at = Model(), Reader(), -inf

    def members():
        return [member for channel in "ab" for member in here.members(prefix + channel)]

    def read_all():
        nonlocal read_at
        found = items(watch)
        if clock.now < read_at + interval:
            assert not found
            return
        read_at = clock.now
        joined, left = model.read({*map(id_of, members())}, clock.now)
        for item in found:
            reader.apply(item)
        if not any(isinstance(item, Snapshot) for item in found):
            assert sorted(id_of(m) for item in found for m in item.joined) == sorted(joined)
            assert sorted(id_of(m) for item in found for m in item.left) == sorted(left)
        assert reader.by_id.keys() == model.listed.keys()
        assert {*reader.by_id.values()} <= {*reader.by_node.values()}
        present = [m for m in reader.by_node.values() if model.listed[id_of(m)] == inf]
        assert {m.ref: m for m in present} == {m.ref: m for m in members()}
        assert len(reader.by_node) - len(present) == sum(at < inf for at in model.listed.values())

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        clock = WatchClock(patch)
        clients = {
            (n, id): stack.enter_context(node.client(id))
            for n, node in enumerate(cluster)
            for id in ("ann", "bob")
        }
        watch = here.watch(prefix=prefix, interval=interval, grace_s=GRACE_S)
        stack.callback(watch.close)
        read_all()
        for number, step in enumerate([*steps, ("read", interval), ("read", GRACE_S)]):
            match step:
                case "toggle" | "update" as what, node, channel, id:
                    client = clients[node, id]
                    if what == "update" or not client.leave(prefix + channel):
                        client.join(prefix + channel, meta=number)
                    cluster[node].synced(timeout=WAIT_S)
                case ("down and up",):
                    before = members()
                    hide(here, cluster[1])
                    wait_until(lambda: all(p.linked and p.state == "alive" for p in here.peers()))
                    assert members() == before
                case ("overflow",):
                    overflow(here, watch)
                    model.seen = set()
                case what, seconds:
                    clock.now += seconds
                    if what == "read":
                        read_all()
            if reader_of(watch).feed.registered:
                model.seen |= {*map(id_of, members())}
        assert {*reader.by_node.values()} == {*members()}


KEYED_STEPS = st.one_of(
    st.tuples(st.sampled_from("abc"), st.sampled_from(["ann", "bob", None])),
    st.tuples(st.just("read"), st.sampled_from([20, 40, GRACE_S])),
    st.just(("overflow", 0)),
)


@pytest.mark.parametrize("grace_s", [0, GRACE_S])
@given(steps=st.lists(KEYED_STEPS, max_size=30), interval=st.sampled_from([0, 20]))
def test_watch_by_key_reports_each_key_once(cluster, grace_s, steps, interval):
    node, channel = cluster[0], f"{next(_prefixes)}.keyed"
    users: dict[str, Member] = {}
    tabs: dict[tuple[str, str], Member] = {}
    absent_since: dict[str, float] = {}

    def apply(item):
        if isinstance(item, Snapshot):
            users.clear()
            tabs.clear()
            shown = item.members
        else:
            assert not {m.meta for m in item.joined} & users.keys()
            assert len({m.meta for m in item.joined}) == len(item.joined)
            for member in item.left:
                del users[member.meta]
                assert clock.now >= absent_since.get(member.meta, -inf) + grace_s
            for member in (*item.left, *item.superseded):
                del tabs[member.meta, member.id]
            shown = (*item.joined, *item.updated)
            assert {m.meta for m in item.updated} <= users.keys() | {m.meta for m in item.joined}
        for member in shown:
            users[member.meta] = tabs[member.meta, member.id] = member

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        clock = WatchClock(patch)
        clients = {id: stack.enter_context(node.client(id)) for id in "abc"}
        watch = node.watch(channel, interval=interval, grace_s=grace_s, key=lambda m: m.meta)
        stack.callback(watch.close)
        for who, what in [("read", 0), *steps, ("read", GRACE_S), ("read", GRACE_S)]:
            before = {member.meta for member in node.members(channel)}
            if who == "overflow":
                overflow(node, watch)
                absent_since.clear()  # a brief return may be lost
            elif who == "read":
                clock.now += what
                for item in items(watch):
                    apply(item)
                late = {user: tab for user, tab in users.items() if user not in before}
                assert {*tabs.values()} == {*node.members(channel), *late.values()}
                assert {*users.values()} <= {*tabs.values()}
                assert grace_s or not late
            elif what is None:
                clients[who].leave(channel)
            else:
                clients[who].join(channel, meta=what)
            gone = before - {member.meta for member in node.members(channel)}
            if reader_of(watch).feed.registered:
                absent_since.update(dict.fromkeys(gone, clock.now))
        assert {(m.meta, m.id) for m in node.members(channel)} == tabs.keys()


@pytest.mark.slow
def test_interrupted_reader_lists_no_member_that_has_left(monkeypatch):
    clock = WatchClock(monkeypatch)
    with SyncNode() as node:
        ann, bob, cid = [node.client(id) for id in ("ann", "bob", "cid")]
        for place in count():
            for client in (ann, bob, cid):
                client.join("room")
            watch = node.watch("room", grace_s=GRACE_S)
            shown = Reader()
            items(watch)
            ann.leave("room")
            items(watch)
            clock.now += GRACE_S
            for client in (bob, cid):
                client.leave("room")
            cid.join("room")

            def work(watch=watch):
                items(watch)
                reader_of(watch).feed.registered = False
                items(watch)

            broken = interrupted(place, work)
            items(watch)
            overflow(node, watch)
            shown.apply(*items(watch))
            assert {id for _, id in shown.by_id} >= {"bob", "cid"}
            clock.now += GRACE_S
            for item in items(watch):
                shown.apply(item)
            assert tuple(shown.by_node.values()) == node.members("room")
            watch.close()
            if not broken:
                break
        assert place > 20
