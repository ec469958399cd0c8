"""`watch(grace_s=...)` on injected time: against a plain model, and with awkward readers."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from math import inf
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from crdtpubsub import Cause, Change, Member, Snapshot, SyncNode, SyncWatch, Watch
from crdtpubsub._api import grace
from crdtpubsub._api.watch import SLICE
from crdtpubsub._runtime.clients.watchers import CHANGES_MAX
from crdtpubsub.testing import private_cluster
from tests.conftest import NIGHTLY, scaled
from tests.contract.watching import change, ids, read
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import hide
from tests.support.internals import core_of, node_of, reader_of, runtime_of
from tests.support.interrupts import interrupted
from tests.support.nodes import PATIENT, WAIT_S, nodes, until, wait_until

pytestmark = pytest.mark.net

GRACE_S: Final = 60


class Clock:
    now = 1000.0


def inject(patch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in ("watch", "grace"):
        patch.setattr(f"crdtpubsub._api.{module}.monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """The time that watches see."""
    return inject(monkeypatch)


def items(watch: Watch | SyncWatch) -> list[Any]:
    """Return all that a reader gets without waiting."""
    reader = reader_of(watch)
    found = [reader.advance()]
    while reader.ready and not reader.ended:
        found.append(reader.advance())
        assert len(found) < 1000, "the reader stays ready"
    return [item for item in found if item is not None]


# ---------------------------------------------------------------- the rule

Id = tuple[str, str]


def id_of(member: Member) -> Id:
    return member.channel, member.id


class Model:
    """The rule, for ids only: an id is listed until it was absent for `GRACE_S` without a break."""

    def __init__(self) -> None:
        self.listed: dict[Id, float] = {}  # until when
        self.seen: set[Id] = set()  # present at some moment since the last read

    def read(self, present: set[Id], now: float) -> tuple[set[Id], set[Id]]:
        """Return the ids that joined, and those that left."""
        before = set(self.listed)
        for id in self.seen | present | {id for id in before if self.listed[id] == inf}:
            self.listed[id] = inf if id in present else now + GRACE_S
        self.listed = {id: until for id, until in self.listed.items() if until > now}
        self.seen = set()
        return self.listed.keys() - before, before - self.listed.keys()


class Reader:
    """Keeps the two dicts of the guide."""

    def __init__(self) -> None:
        self.by_id: dict[Id, Member] = {}
        self.by_node: dict[tuple[str, str, str], Member] = {}

    def apply(self, item: Snapshot | Change) -> None:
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
def cluster() -> Iterator[list[SyncNode]]:
    with private_cluster(), ExitStack() as stack:
        made = [stack.enter_context(SyncNode(config=PATIENT)) for _ in range(3)]
        for node in made:
            node.met(2, timeout=WAIT_S)
        yield made


def membership(node: int, channel: str = "a", id: str = "ann") -> tuple[str, int, str, str]:
    return "toggle", node, channel, id


MEMBERS: Final = st.integers(0, 2), st.sampled_from("aaab"), st.sampled_from(["ann", "ann", "bob"])
STEPS: Final = st.one_of(
    st.builds(membership, *MEMBERS),
    st.builds(membership, st.integers(0, 1)),
    st.tuples(st.just("read"), st.sampled_from([0, 1, 20, 39, 59, 60])),
    st.tuples(st.just("read"), st.sampled_from([20, 40])),
    st.tuples(st.just("update"), *MEMBERS),
    st.sampled_from([("sleep", 60), ("overflow",), ("down and up",)]),
)
_prefixes: Final = count()
ANN, ANN_THERE, LATER = membership(0), membership(1), ("read", 40)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@settings(
    max_examples=scaled(40) if NIGHTLY else 10,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(st.lists(STEPS, min_size=10, max_size=40), st.sampled_from([0, 20]))
@example([ANN, LATER, ANN, LATER, ANN, ANN, LATER, LATER], 20)  # a return within an interval
@example([ANN, LATER, ANN, LATER, ANN_THERE, ("sleep", 60), LATER], 0)  # a return in the backlog
@example([ANN, ANN_THERE, LATER, ANN_THERE, LATER], 0)  # the newer of two leaves
@example([ANN, LATER, ANN, LATER, ("overflow",), LATER, ("overflow",), LATER], 0)
def test_watch_follows_the_model(cluster: list[SyncNode], steps: list[Any], interval: int) -> None:
    here, prefix = cluster[0], f"{next(_prefixes)}."
    model, reader, read_at = Model(), Reader(), -inf

    def members() -> list[Member]:
        return [member for channel in "ab" for member in here.members(prefix + channel)]

    def read_all() -> None:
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
        clock = inject(patch)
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
                    hide(node_of(here), node_of(cluster[1]))
                    wait_until(lambda: all(p.linked and p.state == "alive" for p in here.peers()))
                    assert members() == before
                case ("overflow",):
                    runtime_of(here).lookups.unregister_feed(reader_of(watch).feed)
                    model.seen = set()
                case what, seconds:
                    clock.now += seconds
                    if what == "read":
                        read_all()
            if reader_of(watch).feed.registered:
                model.seen |= {*map(id_of, members())}
        assert {*reader.by_node.values()} == {*members()}


KEYED_STEPS: Final = st.one_of(
    st.tuples(st.sampled_from("abc"), st.sampled_from(["ann", "bob", None])),
    st.tuples(st.just("read"), st.sampled_from([20, 40, GRACE_S])),
    st.just(("overflow", 0)),
)


@pytest.mark.parametrize("grace_s", [0, GRACE_S])
@given(steps=st.lists(KEYED_STEPS, max_size=30), interval=st.sampled_from([0, 20]))
def test_watch_by_key_reports_each_key_once(cluster, grace_s, steps, interval) -> None:
    node, channel = cluster[0], f"{next(_prefixes)}.keyed"
    users: dict[str, Member] = {}
    tabs: dict[tuple[str, str], Member] = {}
    absent_since: dict[str, float] = {}

    def apply(item: Snapshot | Change) -> None:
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
        clock = inject(patch)
        clients = {id: stack.enter_context(node.client(id)) for id in "abc"}
        watch = node.watch(channel, interval=interval, grace_s=grace_s, key=lambda m: m.meta)
        stack.callback(watch.close)
        for who, what in [("read", 0), *steps, ("read", GRACE_S), ("read", GRACE_S)]:
            before = {member.meta for member in node.members(channel)}
            if who == "overflow":
                runtime_of(node).lookups.unregister_feed(reader_of(watch).feed)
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


# ---------------------------------------------------------------- causes and snapshots


@async_test
async def test_node_that_is_back_in_time_causes_no_change(clock: Clock) -> None:
    async with nodes(2) as (here, there):
        await there.client("ann").join("room", wait="all", timeout=WAIT_S)
        plain, watch = here.watch("room"), here.watch("room", grace_s=GRACE_S)
        assert items(plain) == items(watch)
        hide(here, there)
        assert [(await change(plain)).cause for _ in range(2)] == ["node_down", "node_up"]
        assert items(watch) == []
        clock.now += GRACE_S
        assert items(watch) == []


@async_test
async def test_late_leaves_keep_their_causes(clock: Clock) -> None:
    async with nodes(2) as (here, there):
        for id in ("bob", "cid"):
            await there.client(id).join("room", wait="all", timeout=WAIT_S)
        ann = here.client("ann")
        await ann.join("room")
        watch, members = here.watch("room", grace_s=GRACE_S), here.members("room")
        await read(watch)
        await ann.close()
        with core_of(there).lock:  # so that it does not answer
            hide(here, there)
            assert items(watch) == []
            clock.now += GRACE_S - 1
            assert items(watch) == []
            clock.now += 1
            closed, down = items(watch)
        assert (ids(closed.left), closed.cause, closed.left[0].down) == (["ann"], "op", False)
        assert (ids(down.left), down.cause, down.left[0].down) == (
            ["bob", "cid"],
            "node_down",
            True,
        )
        assert {*closed.left, *down.left} == {*members}
        back = await change(watch)
        assert (ids(back.joined), back.cause) == (["bob", "cid"], "node_up")


@async_test
async def test_snapshot_of_a_slow_reader_lists_those_whose_time_runs(clock: Clock) -> None:
    async with nodes(1) as (node,):
        ann, bob, cid = clients = [node.client(id) for id in ("ann", "bob", "cid")]
        await node.join_many(("room", client) for client in clients)
        watch = node.watch("room", grace_s=GRACE_S)
        await read(watch)
        await cid.close()
        assert items(watch) == []
        await ann.close()  # this leave is lost with the backlog
        for number in range(CHANGES_MAX):
            await bob.update("room", meta=number)
        clock.now += GRACE_S / 2
        (snapshot,) = items(watch)
        assert ids(snapshot.members) == ["ann", "bob", "cid"]
        for id in ("cid", "ann"):
            clock.now += GRACE_S / 2
            assert [(ids(item.left), item.cause) for item in items(watch)] == [([id], "op")]


@async_test
async def test_many_members_leave_in_slices_and_in_one_change(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    many = 100_000 if NIGHTLY else 4 * SLICE
    touched, steps, slot, drop = [0], [0], grace._place, grace._ListedMembers._drop

    def counted(function: Any) -> Any:
        def call(*arguments: Any) -> Any:
            touched[0] += 1
            return function(*arguments)

        return call

    def next_item() -> Any:
        while True:
            touched[0] = 0
            item = reader.advance()
            steps.append(touched[0])
            if item is not None or not reader.ready:
                return item

    monkeypatch.setattr(grace, "_place", counted(slot))
    monkeypatch.setattr(grace._ListedMembers, "_drop", counted(drop))
    async with nodes(1) as (node,):
        await node.join_many(("room", node.client(max_pending=0)) for _ in range(many))
        reader = reader_of(node.watch("room", grace_s=GRACE_S))
        snapshot = next_item()
        assert await node.del_channel("room") == many
        assert next_item() in (None, snapshot)  # 100,000 leaves overflow the feed
        runtime_of(node).lookups.unregister_feed(reader.feed)
        assert next_item() == snapshot
        clock.now += GRACE_S
        assert len(next_item().left) == many
        assert SLICE <= max(steps) <= 2 * SLICE
        assert not any(table for table in vars(reader.roster).values() if hasattr(table, "clear"))


# ---------------------------------------------------------------- readers that wait


@async_test
async def test_change_is_not_kept_waiting_for_a_late_leave() -> None:
    async with nodes(1) as (node,):
        ann = node.client("ann")
        await ann.join("room")
        watch = node.watch("room", interval=0.05, grace_s=1e6)
        await read(watch)
        await ann.close()
        for id in ("bob", "cid"):  # the second joins during the interval after the first
            waiting = asyncio.ensure_future(change(watch))
            await until(lambda: len(reader_of(watch).feed.bell))
            await node.client(id).join("room")
            assert ids((await waiting).joined) == [id]


@async_test
async def test_waiting_reader_gets_a_leave_that_another_reader_delayed() -> None:
    async with nodes(1) as (node,):
        ann = node.client("ann")
        await ann.join("room")
        watch = node.watch("room", grace_s=0.05)
        await read(watch)
        await ann.close()
        reader = reader_of(watch)
        # The other reader has taken the leave from the feed, and this one sees nothing to do.
        taken = reader.feed.take()
        waiting = asyncio.ensure_future(change(watch))
        await until(lambda: len(reader.feed.bell))
        reader._changes.extend(taken)
        assert reader.advance() is None
        assert ids((await waiting).left) == ["ann"]


@pytest.mark.parametrize("closed", ["watch", "node"])
@async_test
async def test_closing_does_not_wait_for_late_leaves(closed: str) -> None:
    async with nodes(1) as (node,):
        ann = node.client("ann")
        await ann.join("room")
        watch = node.watch("room", grace_s=1e300)
        await read(watch)
        await ann.close()
        waiting = asyncio.ensure_future(read(watch))
        await until(lambda: len(reader_of(watch).feed.bell))
        (watch.close if closed == "watch" else node.stop)()
        with pytest.raises(StopAsyncIteration):
            await waiting


@async_test
async def test_cancelled_reader_loses_no_late_leave() -> None:
    async with nodes(1) as (node,):
        ann, watch = node.client("ann"), node.watch("room", grace_s=0.02)
        await read(watch)

        async def attempt(cancelling: Any) -> None:
            await ann.join("room")
            (member,) = (await change(watch)).joined
            await ann.leave("room")
            outcome = await cancelling(anext(watch))
            late = await change(watch) if outcome.cancelled else outcome.result
            assert late == Change((), (member,), (), Cause.OP)

        assert await cancelled_everywhere(attempt)


def test_interrupted_reader_is_left_with_no_ghost(clock: Clock) -> None:
    with SyncNode() as node:
        ann, bob, cid = [node.client(id) for id in ("ann", "bob", "cid")]
        for place in count():
            for client in (ann, bob, cid):
                client.join("room")
            watch = node.watch("room", grace_s=GRACE_S)
            reader, shown = reader_of(watch), Reader()
            items(watch)
            ann.leave("room")
            items(watch)
            clock.now += GRACE_S
            for client in (bob, cid):
                client.leave("room")
            cid.join("room")

            def work(watch: SyncWatch = watch) -> None:
                items(watch)
                reader_of(watch).feed.registered = False
                items(watch)

            broken = interrupted(place, work)
            items(watch)
            runtime_of(node).lookups.unregister_feed(reader.feed)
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
