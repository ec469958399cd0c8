"""Bulk joins and leaves complete or raise, and let other tasks run between batches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

import pytest

from crdtpubsub import (
    Change,
    Client,
    ClosedError,
    Config,
    ConfigError,
    CrdtPubSubError,
    Exit,
    InvalidNameError,
    Node,
    PayloadError,
    Snapshot,
)
from tests.api.helpers import WAIT_S, exits, nodes, until
from tests.api.test_interrupts import check
from tests.cancelling import Outcome, cancelled_everywhere
from tests.coroutines import async_test

pytestmark = pytest.mark.net

MANY: Final = 2000
BITE: Final = 3
SMALL: Final = Config(transfer_births=BITE)


@async_test
async def test_many_join_and_leave_at_the_price_of_few() -> None:
    async with nodes(2) as (here, there):
        clients = [here.client(f"c{n:04}") for n in range(MANY)]
        pairs = [(f"room-{n % 7}", client) for n, client in enumerate(clients)]
        assert await here.join_many(pair for pair in pairs) == MANY
        assert sum(here.count(f"room-{n}") for n in range(7)) == MANY
        assert set(clients[8].channels) == {"room-1"}
        check(here)
        await here.synced(timeout=WAIT_S)
        assert [there.members(f"room-{n}") for n in range(7)] == [
            here.members(f"room-{n}") for n in range(7)
        ]
        assert await here.join_many(pairs) == 0

        assert await here.leave_many(pairs[:1500]) == 1500
        assert await here.leave_many(pairs[:1501]) == 1
        assert not clients[8].channels
        check(here)
        await until(lambda: there.stats().members == MANY - 1501)
        assert not any(client.pending for client in clients)


@async_test
async def test_watch_gets_hundreds_of_joins_in_one_change() -> None:
    async with nodes(2) as (here, there):
        watches = [node.watch("room") for node in (here, there)]
        for watch in watches:
            assert isinstance(await anext(watch), Snapshot)
        pairs = [("room", here.client()) for _ in range(MANY)]
        await here.join_many(pairs)
        await here.leave_many(pairs)
        for watch in watches:
            joined = left = changes = 0
            while left < MANY:
                async with asyncio.timeout(WAIT_S):
                    change = await anext(watch)
                assert isinstance(change, Change)
                joined, left = joined + len(change.joined), left + len(change.left)
                changes += 1
            assert joined == MANY
            assert changes < MANY / 50


@async_test
async def test_join_many_sends_while_it_is_still_joining() -> None:
    """The I/O thread must get its turns between the batches."""
    async with nodes(2) as (here, there):
        pairs = [("room", here.client()) for _ in range(10 * MANY)]
        joining = asyncio.create_task(here.join_many(pairs))
        seen = 0
        while not joining.done():
            seen = there.count("room")
            await asyncio.sleep(0)
        assert seen > MANY
        assert await joining == 10 * MANY


@async_test
async def test_join_many_has_the_same_effect_as_join() -> None:
    """A repeated pair counts once; an existing member gets the new metadata and queue group."""
    async with Node(config=SMALL) as node:
        ann, bob = node.client("ann"), node.client("bob")
        await ann.join("room", meta=1)
        rows = [("room", ann), ("hall", ann), ("room", bob), ("room", bob)]
        assert await node.join_many(rows, meta=2, queue="workers") == 2
        members = [*node.members("room"), *node.members("hall")]
        assert [(m.id, m.meta, m.group) for m in members] == [
            ("ann", 2, "workers"),
            ("bob", 2, "workers"),
            ("ann", 2, "workers"),
        ]
        assert await node.join_many([]) == await node.leave_many([]) == 0
        check(node)


def middle(of: object) -> Callable[[Client, Client], list[Any]]:
    return lambda mine, _theirs: [("a", mine)] * BITE + [of] + [("b", mine)]


WRONG: Final[dict[str, tuple[type[CrdtPubSubError], Callable[[Client, Client], Any]]]] = {
    "no name": (InvalidNameError, lambda mine, _: [*middle(("", mine))(mine, mine)]),
    "no str": (InvalidNameError, lambda mine, _: [*middle((5, mine))(mine, mine)]),
    "no client": (ConfigError, middle(("a", "ann"))),
    "another node's": (ConfigError, lambda mine, theirs: [("a", mine), ("a", theirs)]),
    "no pair": (ConfigError, middle("a")),
    "a client alone": (ConfigError, lambda mine, _: [mine]),
    "three": (ConfigError, lambda mine, _: [("a", mine, 1)]),
    "nothing to go through": (ConfigError, lambda _mine, _theirs: 5),
    "a channel and clients": (ConfigError, lambda mine, _: {"room": [mine]}),
}


@pytest.mark.parametrize("what", WRONG)
@async_test
async def test_invalid_pair_in_join_many_changes_nothing(what: str) -> None:
    error, given = WRONG[what]
    async with Node(config=SMALL) as node, Node() as other:
        mine, theirs = node.client("mine"), other.client("theirs")
        await mine.join("b")
        for call in (node.join_many, node.leave_many):
            with pytest.raises(error):
                await call(given(mine, theirs))
            assert node.channels() == ("b",)
        with pytest.raises(PayloadError):
            await node.join_many([("a", mine)], meta=object())
        gone = node.client("gone")
        await gone.close()
        for call in (node.join_many, node.leave_many):
            with pytest.raises(ClosedError, match="gone"):
                await call([("a", mine), ("b", mine), ("a", gone)])
        assert node.channels() == ("b",)


async def begun(node: Node, channel: str) -> None:
    """Wait for the first member. Each loop iteration handles one batch."""
    async with asyncio.timeout(WAIT_S):
        while not node.count(channel):  # noqa: ASYNC110
            await asyncio.sleep(0)


@async_test
async def test_other_calls_may_run_during_join_many() -> None:
    """Clients closed meanwhile are skipped, and a deleted channel ends those that had joined."""
    async with Node(config=SMALL) as node:
        clients = [node.client(f"c{n}") for n in range(3 * BITE)]
        joining = asyncio.create_task(node.join_many(("room", c) for c in clients))
        await begun(node, "room")
        assert node.count("room") == BITE
        assert await node.del_channel("room") == BITE
        await clients[-1].close()
        assert await joining == 3 * BITE - 1
        assert [m.id for m in node.members("room")] == [c.id for c in clients[BITE:-1]]
        for client in clients[:BITE]:
            assert await exits(client) == Exit("room", "removed")
        check(node)

        joining = asyncio.create_task(node.join_many(("hall", c) for c in clients[:-1]))
        await begun(node, "hall")
        await node.close()
        with pytest.raises(ClosedError):
            await joining


@async_test
async def test_cancelled_join_many_has_joined_the_first_batches() -> None:
    async with Node(config=SMALL) as node:
        clients = [node.client(f"c{n:02}") for n in range(6 * BITE)]
        pairs = [("room", client) for client in clients]
        names = [client.id for client in clients]

        async def attempt(cancelling: Callable[..., Any]) -> None:
            outcome: Outcome = await cancelling(node.join_many(pairs))
            joined = [member.id for member in node.members("room")]
            assert joined == names[: len(joined)]
            assert len(joined) % BITE == 0
            assert outcome.cancelled == (len(joined) < len(names))
            await node.join_many(pairs)
            outcome = await cancelling(node.leave_many(pairs))
            assert not outcome.cancelled or node.members("room")
            await node.leave_many(pairs)
            assert not node.members("room")
            check(node)

        assert await cancelled_everywhere(attempt) > 6


@async_test
async def test_members_of_any_node_are_removed_and_told() -> None:
    async with nodes(2) as (here, there):
        mine, theirs = here.client("mine"), there.client("theirs")
        own = here.client("own")
        for client in (mine, theirs, own):
            await client.join("room")
        members = await here.wait_for("room", 3, timeout=WAIT_S)
        removed = [("room", m) for m in members if m.id != "own"]
        assert await here.leave_many([*removed, ("room", own), *removed]) == 3
        assert not here.members("room")
        for client in (mine, theirs):
            assert await exits(client) == Exit("room", "removed")
        await here.converged(timeout=WAIT_S)
        assert [client.pending for client in (mine, theirs, own)] == [0, 0, 0]
