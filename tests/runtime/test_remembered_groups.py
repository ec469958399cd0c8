"""Real nodes remember a queue group whose last worker is gone."""

import asyncio
import sys

import pytest

from crdtpubsub import Node
from tests.support.coroutines import async_test
from tests.support.internals import core_of, engine_of, runtime_of
from tests.support.nodes import local_nodes, nodes, until_piped
from tests.support.waiting import until

LOOPBACK = "tcp://127.0.0.1:*"

WORKER = """
import asyncio, sys
from crdtpubsub import Node

async def main():
    async with Node("tcp://127.0.0.1:*", seeds=[sys.argv[1]]) as node:
        await node.met(1)
        scope = node.scope("work", sharded=sys.argv[2] == "True")
        async with await scope.subscribe("jobs", queue="mail"):
            print("subscribed", flush=True)
            await asyncio.Event().wait()

asyncio.run(main())
"""


def groups_in_route(node: Node, scope: str = "default") -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the groups of "jobs" that have workers, and the remembered ones."""
    with core_of(node).lock:
        route = engine_of(node).route(scope, "jobs")
    return route.group_names, route.remembered


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("closes_node", [False, True])
@async_test
async def test_new_node_knows_the_group_when_met_returns(sharded: bool, closes_node: bool) -> None:
    async with nodes(2, bind=LOOPBACK) as (witness, home):
        witness.scope("work", sharded=sharded)
        worker = await home.scope("work", sharded=sharded).subscribe("jobs", queue="mail")
        await (home if closes_node else worker).close()
        await until(lambda: groups_in_route(witness, "work") == ((), ("mail",)))
        await home.close()
        async with Node(LOOPBACK, seeds=[witness.endpoint]) as late:
            late.scope("work", sharded=sharded)
            await late.met(0)
            assert groups_in_route(late, "work") == ((), ("mail",))


@pytest.mark.slow
@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_group_outlives_a_killed_worker(sharded: bool) -> None:
    async with nodes(1, bind=LOOPBACK) as (witness,):
        witness.scope("work", sharded=sharded)
        worker = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            WORKER,
            witness.endpoint,
            str(sharded),
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            assert worker.stdout is not None
            assert (await worker.stdout.readline()).strip() == b"subscribed"
        finally:
            worker.kill()
            await worker.communicate()
        await until(lambda: groups_in_route(witness, "work") == ((), ("mail",)))


@async_test
async def test_leave_through_a_pipe_leaves_no_gap() -> None:
    async with local_nodes(2) as (witness, home):
        await until_piped(home)
        worker = await home.subscribe("jobs", queue="mail")
        await until(lambda: groups_in_route(witness) == (("mail",), ()))
        await worker.close()
        await until(lambda: groups_in_route(witness) != (("mail",), ()))
        assert groups_in_route(witness) == ((), ("mail",))


@async_test
async def test_group_of_a_command_is_not_remembered() -> None:
    async with nodes(1, bind=LOOPBACK) as (witness,):
        command = Node(LOOPBACK, seeds=[witness.endpoint])
        runtime_of(command).become_observer()
        async with command:
            worker = await command.subscribe("jobs", queue="mail")
            await until(lambda: groups_in_route(witness) == (("mail",), ()))
        await worker.close()
        await until(lambda: not witness.peers())
        assert groups_in_route(witness) == ((), ())
