"""Membership queries and events, checked against a model based only on the documentation.

Three nodes join, leave, update, declare, delete, mark each other down, restart and reopen a scope,
while watchers open and close. Once the cluster settles, every node must list each client in the
channels that the client joined, except those it left or received an `Exit` for.
"""

import random
from collections.abc import Mapping

import pytest

from crdtpubsub import Change, Client, Config, ConfigError, Exit, Member, Node, Scope, Snapshot
from crdtpubsub._api.scope_base import ScopeBase
from crdtpubsub._runtime.operations import views
from tests.support.coroutines import async_test
from tests.support.faults import hide
from tests.support.internals import mailbox_of, reader_of
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

CHANNELS = ("a.1", "a.2", "b.1")


WATCHED = tuple(
    (channel, prefix, interval_s)
    for channel, prefix in ((None, None), (None, "a."), ("a.1", None), ("b.1", None))
    for interval_s in (0.0, 3600.0)
)


ACTS = ("join", "many", "leave", "update", "declare", "close", "scope", "delete", "end")


QUICK = Config(hello_interval_s=0.05, redial_interval_s=0.1)


Key = tuple[str, str, str]


Attributes = tuple[object, str]
"""Metadata and queue group."""


def listed(*members: Member) -> dict[Key, Attributes]:
    found: dict[Key, Attributes] = {(m.channel, m.node, m.id): (m.meta, m.group) for m in members}
    assert len(found) == len(members), "nobody is there twice"
    return found


class Mirror:
    """A view built from watch events, which rejects duplicate joins and unmatched leaves."""

    def __init__(
        self, home: ScopeBase, channel: str | None, prefix: str | None, interval_s: float
    ) -> None:
        self.home = home
        self.watch = home.watch(channel, prefix=prefix, interval=interval_s)
        self.begins_with = channel or prefix or ""  # no channel here begins with another one
        self.seen: dict[Key, Attributes] | None = None
        self.read()

    def read(self) -> None:
        """Read all pending events, including those that are being coalesced for an hour."""
        reader = reader_of(self.watch)
        reader._next_at = 0.0
        while reader.ready:
            if (item := reader.advance()) is not None:
                self.take(item)

    def take(self, item: Snapshot | Change) -> None:
        if isinstance(item, Snapshot):
            assert self.seen is None, "nobody was slow"
            self.seen = listed(*item.members)
            return
        assert self.seen is not None
        assert listed(*item.joined, *item.left, *item.updated), "something happened"
        for key in listed(*item.left):
            del self.seen[key]
        assert self.seen.keys().isdisjoint(listed(*item.joined))
        assert self.seen.keys() >= listed(*item.updated).keys()
        self.seen |= listed(*item.joined, *item.updated)


class Home:
    """A node or scope, with the memberships that its clients believe they have."""

    def __init__(self, home: ScopeBase) -> None:
        self.home = home
        self.clients = [home.client() for _ in range(3)]
        self.held: dict[tuple[str, Client], Attributes] = {}
        self.counters: Mapping[str, int] = {}

    async def act(self, rng: random.Random, turn: int) -> None:
        """Perform a random user operation and record its expected result."""
        self.read_exits()
        home, held = self.home, self.held
        channel, client = rng.choice(CHANNELS), rng.choice(self.clients)
        meta, group = held.get((channel, client), (None, ""))
        match rng.choice(("join", "join", *ACTS)):
            case "join":
                new, other = rng.choice((None, turn)), rng.choice((None, "g", "h"))
                await client.join(channel, meta=new, queue=other)
                held[channel, client] = (new or meta, other or group)
            case "many":
                await home.join_many([(channel, some) for some in self.clients], meta=turn)
                for some in self.clients:
                    held[channel, some] = (turn, held.get((channel, some), ("", ""))[1])
            case "leave":
                if await client.leave(channel):
                    del held[channel, client]
            case "update":
                try:
                    await client.update(channel, meta=turn)
                    held[channel, client] = (turn, group)
                except ConfigError:
                    assert channel not in client.channels
            case "declare":
                await home.add_channel(channel)
            case "close":
                await client.close()
                self.clients[self.clients.index(client)] = home.client()
                self.held = {
                    key: attributes for key, attributes in held.items() if key[1] is not client
                }
            case "scope" if isinstance(home, Scope):
                await home.close()
                home.node.scope(home.name)
            case "delete":
                await home.del_channel(channel)
            case "end" if members := home.members(channel):
                await home.leave(channel, rng.choice(members))
        self.read_exits(raced=True)

    def read_exits(self, *, raced: bool = False) -> None:
        """There is one `Exit` for each membership that others ended."""
        for client in self.clients:
            for item in mailbox_of(client).take_many(1000):
                assert isinstance(item, Exit)
                attributes = self.held.pop((item.channel, client), None)
                assert raced or attributes
                mine = [m for m in self.home.local_members(item.channel) if m.id == client.id]
                if raced and mine:  # it came before what was just done, and not after it
                    self.held[item.channel, client] = (mine[0].meta, mine[0].group)

    def check(self, truth: Mapping[Key, Attributes]) -> None:
        """Check every query against the model."""
        home = self.home
        for channel in CHANNELS:
            members = home.members(channel)
            assert listed(*members) == {key: truth[key] for key in truth if key[0] == channel}
            assert list(members) == sorted(members, key=lambda m: (m.node, m.id))
            assert members == home.members(channel, include_down=True)
            assert len(members) == home.count(channel)
            mine = tuple(m for m in members if m.node == home.node.id)
            assert home.local_members(channel) == mine
            assert channel in home.local_channels() or not mine
        channels = home.channels()
        assert {key[0] for key in truth} <= set(channels)
        assert home.channels("a.") == tuple(c for c in channels if c.startswith("a."))
        stats = home.stats()
        assert (stats.channels, stats.members) == (len(channels), len(truth))
        now, before = stats.counters, self.counters
        assert [c for c in before if now[c] < before[c] and not c.endswith("_bytes")] == []
        self.counters = now


async def compare(homes: list[Home], mirrors: list[Mirror]) -> None:
    """Check that all views match the model once the cluster has settled."""
    made = [home.home.node for home in homes]

    def met() -> bool:
        up = [{p.node for p in node.peers() if p.linked and p.state == "alive"} for node in made]
        return all(len(seen) == len(made) - 1 for seen in up)

    await until(met)
    for node in made:
        await node.converged(timeout=WAIT_S)
    truth: dict[Key, Attributes] = {}
    for home in homes:
        home.read_exits()
        for (channel, client), attributes in home.held.items():
            truth[channel, home.home.node.id, client.id] = attributes
            assert channel in client.channels
    for home in homes:
        home.check(truth)
    assert len({home.home.channels() for home in homes}) == 1
    for mirror in mirrors:
        mirror.read()
        assert mirror.seen == {k: truth[k] for k in truth if k[0].startswith(mirror.begins_with)}


@async_test
@pytest.mark.parametrize(("scope", "under_lock"), [("", 0), ("game", 256)])
async def test_members_and_watches_match_the_model(
    monkeypatch: pytest.MonkeyPatch, scope: str, under_lock: int
) -> None:
    monkeypatch.setattr(views, "_BUILT_UNDER_LOCK", under_lock)
    rng = random.Random(1)
    async with nodes(3, config=QUICK) as made:
        homes = [Home(node.scope(scope) if scope else node) for node in made]
        mirrors: list[Mirror] = []
        for turn in range(1, 12):
            mirrors.append(Mirror(rng.choice(homes).home, *rng.choice(WATCHED)))
            if len(mirrors) > 5:
                mirrors.pop(rng.randrange(5)).watch.close()
            if turn % 3 == 0:
                hide(*rng.sample(made, 2))
            for step in range(rng.choice((1, 5, 20))):
                await rng.choice(homes).act(rng, turn * 100 + step)
                rng.choice(homes).home.members(rng.choice(CHANNELS))
                rng.choice(mirrors).read()
            await compare(homes, mirrors)
            if turn % 5 == 0:  # restart the last node
                mirrors = [mirror for mirror in mirrors if mirror.home.node is not made[2]]
                await made[2].close()
                seeds = [made[0].endpoint]
                made[2] = await Node("tcp://127.0.0.1:*", seeds=seeds, config=QUICK).start()
                homes[2] = Home(made[2].scope(scope) if scope else made[2])
                await compare(homes, mirrors)
