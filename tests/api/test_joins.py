"""Joining, updating and leaving through `Client`."""

import asyncio
import threading

import pytest

from crdtpubsub import ConfigError, Exit, Node
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until


# T12 and T13 of Phoenix.Tracker
@async_test
async def test_update_without_membership_raises() -> None:
    """The update adds no member, also after another node removed the client."""
    async with nodes(2) as [here, there]:
        ann = here.client("ann")
        with pytest.raises(ConfigError, match="not a member of"):
            await ann.update("room", meta=1)
        await ann.join("room", meta={"a": 1, "b": 2})
        await there.wait_for("room", 1, timeout=WAIT_S)
        [member] = here.members("room")
        assert isinstance(member.meta, dict)
        await ann.update("room", meta={**member.meta, "a": 3})
        await until(lambda: there.members("room")[0].meta == {"a": 3, "b": 2})
        await ann.update("room", meta=None)
        await until(lambda: there.members("room")[0].meta is None)
        assert await there.del_channel("room") == 1
        assert await ann.get(timeout=WAIT_S) == Exit("room", "removed")
        with pytest.raises(ConfigError, match="not a member of"):
            await ann.update("room", meta=1)
        assert here.members("room") == ()


def test_update_concurrent_with_a_removal_adds_no_member() -> None:
    """A check before the lock is taken would add a client that was removed in between."""

    async def run() -> None:
        async with nodes(1) as [node]:
            ann = node.client("ann")
            for n in range(200):
                await ann.join("room")
                remover = threading.Thread(target=lambda: asyncio.run(_remove(node)))
                remover.start()
                try:
                    for m in range(3):
                        await ann.update("room", meta=[n, m])
                except ConfigError:
                    pass
                remover.join()
                assert node.members("room") == ()

    asyncio.run(run())


async def _remove(node: Node) -> None:
    await node.del_channel("room")
