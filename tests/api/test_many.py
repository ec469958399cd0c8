"""Bulk joins and leaves complete or raise, and let other tasks run between batches."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import pytest

from crdtpubsub import (
    Change,
    Client,
    ClosedError,
    ConfigError,
    CrdtPubSubError,
    Exit,
    InvalidNameError,
    Node,
    PayloadError,
    Snapshot,
)
from tests.contract.helpers import BITE, MANY, SMALL
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, nodes

pytestmark = pytest.mark.net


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


@async_test
async def test_leave_many_sends_exits_on_any_node() -> None:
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
