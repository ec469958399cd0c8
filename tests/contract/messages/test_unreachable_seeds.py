"""A seed that refuses or stays silent delays no message, and a loss that it causes is reported."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest

from crdtpubsub import Config, DrainError, Node, NoMembersError, UnreachableError
from tests.contract.messages.helpers import ANY_PORT, read, silent_seed, warnings_in
from tests.contract.setups import only_on
from tests.support.coroutines import async_test
from tests.support.nodes import PATIENT, WAIT_S, joined
from tests.support.ports import free_port

pytestmark = pytest.mark.net


with_seeds = only_on("mesh", "sharded", "blocking", reason="only a mesh has seeds")


def unused_endpoint():
    return f"tcp://127.0.0.1:{free_port()}"


def starting(setup, *seeds):
    """Return a node that would wait 100 s for a seed that does not answer."""
    return setup.node(seeds=seeds, config=PATIENT, wait_for_peers=False)


# ---------------------------------------------------------------- seeds that refuse


@with_seeds
@pytest.mark.parametrize("refusing_seeds", [0, 1])
@async_test
async def test_node_that_is_alone_waits_for_nothing(setup, refusing_seeds, caplog):
    seeds = [unused_endpoint()] * refusing_seeds
    async with asyncio.timeout(WAIT_S), starting(setup, *seeds) as node:
        scope = setup.scope(node)
        assert (await scope.publish("room", 1)).members == 0
        with pytest.raises(NoMembersError):
            (await scope.publish("room", 2, confirm=600)).check()
        with pytest.raises(NoMembersError):
            await scope.request("room", 3, timeout=600)
        await node.flush(timeout=600)
    assert not [text for text in warnings_in(caplog) if "dropped" in text]


@with_seeds
@async_test
async def test_first_message_outlasts_a_seed_that_refuses(setup, caplog):
    seed = unused_endpoint()
    async with starting(setup, seed) as other:
        theirs = setup.scope(other)
        ann, worker = await joined(theirs, "ann", "room"), theirs.client()
        await worker.join("room", queue="workers")
        async with starting(setup, seed) as node:
            scope = setup.scope(node)
            await scope.publish("room", 1)
            await node.flush(timeout=WAIT_S)  # returns once the seed has refused
            assert not (await scope.publish("room", "reported", confirm=WAIT_S)).members
            await scope.publish("room", 2)
            async with Node(seed, wait_for_peers=False):
                assert await read(ann, 2) == await read(worker, 2) == [1, 2]
                await worker.close()  # finishes its last job
    assert not warnings_in(caplog)


@pytest.mark.parametrize("resume_s", [60, 0.001])
@pytest.mark.parametrize("case", ["script", "no message", "own seed", "own seed by name"])
@async_test
async def test_close_warns_if_no_seed_was_reached(case, resume_s, caplog):
    own, seed = unused_endpoint(), unused_endpoint()
    more = {"own seed": [own], "own seed by name": [own.replace("127.0.0.1", "localhost")]}
    config = Config(resume_s=resume_s, outbox_bytes_max=2**20)
    async with Node(
        own, seeds=[seed, *more.get(case, ())], config=config, name="n", wait_for_peers=False
    ) as node:
        for _ in range(0 if case == "no message" else 30):
            await node.publish("room", bytes(100_000))
    effect = "the cluster missed 30 message(s)"
    if case == "no message":
        effect = "this node has seen none of the cluster's members"
    warning = f"n: closed without reaching a seed ({seed}); {effect}. Check the address and the "
    warning += "cluster name; `crdtpubsub doctor` tests the seeds"
    assert warnings_in(caplog) == ([] if case in more else [warning])


# ---------------------------------------------------------------- seeds that stay silent


@with_seeds
@async_test
async def test_silent_seed_delays_neither_publish_nor_the_other_nodes(setup):
    async with setup.scopes(1) as [other], AsyncExitStack() as stack:
        ann = await joined(other, "ann", "room")
        with silent_seed() as seed:
            node = await stack.enter_async_context(starting(setup, seed, other.node.endpoint))
            scope = setup.scope(node)
            async with asyncio.timeout(WAIT_S):
                for number in range(100):
                    await scope.publish("room", number)
            assert await read(ann, 100) == [*range(100)]
            with pytest.raises(UnreachableError, match=f"{seed}: its members are not known"):
                (await scope.publish("room", "confirmed", confirm=0.2)).check()
            with pytest.raises(TimeoutError, match=seed):
                await scope.request("hall", 1, timeout=0.02)
            with pytest.raises(DrainError, match=seed):
                await node.flush(timeout=0.02)


@asynccontextmanager
async def starting_beside(worker):
    """Yield a new node that knows `worker`, while another seed stays silent."""
    async with AsyncExitStack() as stack:
        with silent_seed() as seed:
            node = Node(ANY_PORT, seeds=[worker.endpoint, seed], wait_for_peers=False)
            yield await stack.enter_async_context(node)


@pytest.mark.slow
@pytest.mark.parametrize("confirmed", [False, True])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_first_calls_keep_their_order_while_a_seed_is_silent(confirmed):
    async with Node(ANY_PORT) as worker, starting_beside(worker) as here:
        reader = await joined(worker, "reader", "room")
        await here.wait_for("room", timeout=WAIT_S)
        call = partial(here.publish, confirm=60) if confirmed else partial(here.request, timeout=60)
        calls = []
        for number in range(12):
            calls.append(asyncio.create_task(call("room", number)))
            await asyncio.sleep(0.007)  # so that their timers differ
        assert await read(reader, 12) == [*range(12)]
        for task in calls:
            task.cancel()
        await asyncio.wait(calls)


@pytest.mark.slow
@async_test
async def test_closing_a_scope_sends_its_first_jobs():
    async with (
        Node(ANY_PORT) as worker,
        worker.scope("work").subscribe("jobs", queue="workers") as jobs,
        starting_beside(worker) as here,
    ):
        scope = here.scope("work")
        await scope.wait_for("jobs", timeout=WAIT_S)
        await scope.publish("jobs", 7)
        await scope.close()
        assert (await jobs.get(timeout=WAIT_S)).data == 7
