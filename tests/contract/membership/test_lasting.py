"""A channel with `outlives_node=True` stays until it is deleted, while any node has a copy."""

from contextlib import AsyncExitStack

import pytest

from crdtpubsub import ConfigError, Exit, Node
from tests.contract.membership.helpers import unsharded
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, joined, nodes, until

pytestmark = pytest.mark.net


@unsharded
@pytest.mark.slow
@async_test
async def test_only_the_lasting_channels_of_scripts_survive_a_rolling_restart(setup, caplog):
    def new_node(**options):
        return setup.node(*workers, state_dir=None, **options)

    workers = []
    async with AsyncExitStack() as stack:
        for _ in range(3):
            workers += [await stack.enter_async_context(new_node())]
        for channel in ("chess", "go"):
            async with new_node(wait_for_peers=False) as script:
                await script.add_channel("brief")
                await script.add_channel(channel, outlives_node=True)
        ann = await joined(workers[0], "ann", "go")
        async with new_node(wait_for_peers=False) as script:
            assert await script.del_channel("go") == 1
        assert await exits(ann) == Exit("go", "removed")
        for _ in range(3):
            await workers.pop(0).close()
            workers += [await stack.enter_async_context(new_node())]
        assert [worker.channels() for worker in workers] == [("chess",)] * 3
        assert "lasting_" not in caplog.text


@async_test
async def test_reopened_scope_gets_its_channels_back_and_a_sharded_one_refuses():
    async with nodes(3) as (a, b, c):
        games = a.scope("games")
        b.scope("games")
        sharded = c.scope("games", sharded=True)
        await a.met(2, timeout=WAIT_S)
        await games.add_channel("first", outlives_node=True)
        await games.close()
        games = a.scope("games")
        await games.add_channel("second", outlives_node=True)
        await a.converged(timeout=WAIT_S)
        assert games.channels() == b.scope("games").channels() == ("first", "second")
        assert a.channels() == ()
        with pytest.raises(ConfigError, match="needs an unsharded scope"):
            await sharded.add_channel("third", outlives_node=True)


@pytest.mark.slow
@async_test
async def test_closing_node_waits_until_its_successor_has_the_channels(caplog):
    async with nodes(1, state_dir=None) as (old,):
        for n in range(6000):
            await old.add_channel(f"room-{n}", outlives_node=True)
        for n in range(0, 6000, 3):
            await old.del_channel(f"room-{n}")
        expected = old.channels()
        async with Node(seeds=[old.endpoint]) as new:
            await until(old.peers)
            await old.close()
            assert new.channels() == expected
            assert "lasting_lost" not in caplog.text
    assert caplog.text.count("lasting_lost") == 1
