"""The waiters and caches of a scope that closes."""

import asyncio

from crdtpubsub import ClosedError
from tests.support.coroutines import async_test
from tests.support.internals import core_of, expecting
from tests.support.nodes import WAIT_S, nodes, until


@async_test
async def test_many_short_scopes_leave_nothing_behind() -> None:
    """A handle of a closed scope reads what the node knows now."""
    async with nodes(1) as (node,):
        kept = node.scope("kept")
        assert kept.members("room") == ()
        await kept.close()
        for n in range(100):
            session = node.scope(f"session{n}")
            await session.client().join("room")
            assert session.count("room") == len(session.members("room")) == 1
            await session.close()
        assert len(core_of(node).member_caches._caches) < 5
        assert len(node._views_of) < 5
        again = node.scope("kept")
        assert kept.members("room") == again.members("room") == ()
        await again.client("d").join("room")
        assert kept.members("room") == again.members("room") != ()


@async_test
async def test_closing_a_scope_ends_waits_for_it_with_an_error() -> None:
    """No peer could answer them any more."""
    async with nodes(1) as (node,):
        games = node.scope("games")
        client = games.client()
        waiting = [
            asyncio.create_task(client.join("room", wait=5)),
            asyncio.create_task(games.wait_for("room", 5)),
        ]
        await until(lambda: len(core_of(node).wakeups.bell) == expecting(node) == 1)
        token = games.token()
        await games.close()
        late = [node.synced(token), node.publish("room", 1, after=token)]
        async with asyncio.timeout(WAIT_S):
            for error in await asyncio.gather(*waiting, *late, return_exceptions=True):
                assert isinstance(error, ClosedError), error
                assert "scope 'games' is not open" in str(error)
