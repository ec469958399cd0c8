"""A seed that refuses or stays silent delays no message, and a loss that it causes is reported."""

import asyncio
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial

import pytest

from crdtpubsub import Config, DrainError, Node, NoMembersError, UnreachableError
from tests.contract.messages.helpers import ANY_PORT, read, running_worker, silent_seed, warnings_in
from tests.contract.setups import only_on
from tests.support.coroutines import async_test
from tests.support.delivery_faults import extend_seed_start
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, nothing_before, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net

IMPATIENT = Config(suspicion_mult=0.4)
IMPATIENT_TIMEOUT_S = 1.4
"""The peer timeout of `IMPATIENT`."""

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
async def test_node_that_starts_later_gets_no_old_messages(setup):
    """Also at the endpoint of a seed that had refused."""
    seed = unused_endpoint()
    async with starting(setup, seed) as node:
        scope = setup.scope(node)
        await scope.publish("room", "old")
        await node.flush(timeout=WAIT_S)
        async with Node(seed, seeds=[node.endpoint], wait_for_peers=False) as later:
            ann = setup.scope(later).client()
            await ann.join("room")
            await scope.wait_for("room", timeout=WAIT_S)
            await nothing_before(ann, scope)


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


@pytest.mark.slow
@pytest.mark.parametrize("queue", ["workers", pytest.param(None, marks=pytest.mark.nightly)])
@async_test
async def test_first_message_reaches_a_node_that_redials_a_restarted_seed(queue, monkeypatch):
    port, gaps = free_port(), []
    endpoint = f"tcp://127.0.0.1:{port}"
    async with (
        Line(port) as line,
        Node(endpoint, seeds=[endpoint], wait_for_peers=False) as seed,
        Node(seeds=[line.endpoint], wait_for_peers=False) as reader,
        reader.subscribe("news", queue=queue, on_gap=lambda: gaps.append(1)) as news,
    ):
        await reader.met(timeout=WAIT_S)
        await seed.close()
        line.silence()
        extend_seed_start(monkeypatch)
        async with (
            Node(endpoint, seeds=[endpoint], wait_for_peers=False),
            Node(seeds=[endpoint], wait_for_peers=False) as new,
        ):
            await new.publish("news", "first")
            await new.met(timeout=WAIT_S)
            await asyncio.sleep(0.8)  # longer than any call waits for the reader
            gaps.clear()
            line.mend()
            await new.wait_for("news", timeout=WAIT_S)
            await new.publish("news", "second")
            assert (await read(news, 1), gaps) == (["first"], [])
            assert await read(news, 1) == ["second"]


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


@async_test
async def test_reader_with_a_wrong_cluster_name_warns_when_it_closes(caplog):
    async with (
        Node(ANY_PORT, cluster="shop", wait_for_peers=False) as seed,
        Node(seeds=[seed.endpoint], cluster="shopp", name="n", wait_for_peers=False) as node,
    ):
        await node.met(0)
    assert f"n: closed without reaching a seed ({seed.endpoint})" in caplog.text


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


@pytest.mark.slow
@pytest.mark.parametrize(("seeds", "messages"), [(1, 0), (1, 2), (8, 1)])
@async_test
async def test_close_warns_once_of_silent_seeds(seeds, messages, caplog):
    with ExitStack() as stack:
        endpoints = [stack.enter_context(silent_seed()) for _ in range(seeds)]
        async with Node(ANY_PORT, seeds=endpoints, config=IMPATIENT, wait_for_peers=False) as node:
            for number in range(messages):
                await node.publish("room", number)
    await until(lambda: warnings_in(caplog))
    (warning,) = warnings_in(caplog)
    if not messages:
        assert "has seen none of the cluster's members" in warning
    elif seeds == 1:
        assert warning.endswith(f"did not accept in time: 2 for {endpoints[0]}")
    else:
        assert warning.count("1 for tcp://") == 5
        assert warning.endswith("and more for 3 other peers")
        assert "no seed has answered" in warning


@pytest.mark.slow
@async_test
async def test_request_times_out_while_the_seed_is_silent():
    """`NoMembersError` would claim that there is no worker."""
    with running_worker("seeds") as (worker, options):
        async with AsyncExitStack() as stack:
            with worker.paused():
                node = await stack.enter_async_context(
                    Node(config=IMPATIENT, wait_for_peers=False, **options)
                )
                # Across the end of the wait for a seed, and after it.
                for wait_s in (IMPATIENT_TIMEOUT_S + 0.5, 0.1):
                    calls = [node.request("jobs", 0, key=x, timeout=wait_s) for x in (None, "k")]
                    for error in await asyncio.gather(*calls, return_exceptions=True):
                        assert type(error) is TimeoutError
                        assert options["seeds"][0] in str(error)
                        assert "nothing was sent" in str(error)
            worker.send_command("read(1)")
            assert (await node.request("jobs", 1, timeout=WAIT_S)).data == "worker"
            assert worker.answer() == [1]
