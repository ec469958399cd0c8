"""The first calls of a new node or scope, while it does not know all members yet."""

import asyncio
import time
from contextlib import AsyncExitStack, contextmanager

import pytest

from crdtpubsub import Address, Config, Lost, Node, Outcome
from crdtpubsub._protocol.engine.membership import discovery
from crdtpubsub._protocol.engine.membership.doubts import Doubts
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.brokers import KINDS
from tests.support.coroutines import async_test
from tests.support.internals import engine_of, is_learning, runtime_of
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, nodes, until
from tests.support.ports import free_port
from tests.support.processes.cluster import NO_SUSPICION
from tests.support.processes.remote import NETWORKS, Remote, network, networks
from tests.support.processes.workers import QUICK

pytestmark = pytest.mark.net


@contextmanager
def running_worker(kind, scope="node", **options):
    """Yield a process in `room` and in the queue group of `jobs`, and the options of its peers."""
    with network(kind) as (first, others), Remote("worker") as worker:
        worker.start(**first, **options)
        worker.ask("(gaps := [])")
        worker.run(f"work({scope}, on_gap=lambda: gaps.append(1))")
        yield worker, others


async def read(subscription, count):
    return [(await subscription.get(timeout=WAIT_S)).data for _ in range(count)]


async def settled(node):
    await node.met(timeout=WAIT_S)
    await until(lambda: not is_learning(node))


# ---------------------------------------------------------------- new nodes


@pytest.mark.parametrize("kind", NETWORKS)
@async_test
async def test_messages_of_a_script_arrive_in_call_order(kind):
    with running_worker(kind) as (worker, options):
        address = Address.parse(worker.ask("str(worker.address)"))
        for keys in ([None] * 3, ["a", "b", "c"], [None, "a", None]):
            for to in ("room", address):
                async with Node(wait_for_peers=False, **options) as script:
                    for job, key in enumerate(keys):
                        await script.publish("jobs", job, key=key)
                    await (script.publish if to == "room" else script.send)(to, "done")
                    await script.publish("jobs", 3)
                assert worker.read(5) == [0, 1, 2, "done", 3], (keys, to)
        assert worker.ask("worker.pending, gaps") == [0, []]


@pytest.mark.parametrize("kind", NETWORKS)
@async_test
async def test_calls_wait_for_members_also_in_the_instant_when_a_dial_ends(kind, monkeypatch):
    """A caller decides without the lock, so it may run in the middle of a step of the engine."""
    finish = Doubts.resolve
    would_wait = []

    def finish_and_look(self, key):
        finish(self, key)
        runtime = runtime_of(script)
        is_running = runtime.status.endpoint and not runtime.status.closing
        if is_running and not engine_of(script).members(DEFAULT_SCOPE, "jobs"):
            would_wait.append(runtime.is_learning(DEFAULT_SCOPE))

    with running_worker(kind) as (worker, options):
        script = Node(wait_for_peers=False, **options)
        monkeypatch.setattr(Doubts, "resolve", finish_and_look)
        async with script:
            await script.publish("jobs", "job", key=1)
            await settled(script)
        assert worker.read(1) == ["job"]
    assert set(would_wait) == {True}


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
        await settled(reader)
        await seed.close()
        line.silence()
        # On a busy machine the reader may need longer than the default, and would get a gap.
        monkeypatch.setattr(discovery, "SEED_START_S", 3 * WAIT_S)
        async with (
            Node(endpoint, seeds=[endpoint], wait_for_peers=False),
            Node(seeds=[endpoint], wait_for_peers=False) as new,
        ):
            await new.publish("news", "first")
            await new.met(timeout=WAIT_S)
            await asyncio.sleep(
                2 * discovery.SEED_REDIAL_S
            )  # longer than any call waits for the reader
            gaps.clear()
            line.mend()
            await new.wait_for("news", timeout=WAIT_S)
            await new.publish("news", "second")
            assert (await read(news, 1), gaps) == (["first"], [])
            assert await read(news, 1) == ["second"]


@pytest.mark.slow
@networks("local", "seeds", "redis")
@async_test
async def test_new_nodes_that_find_only_each_other_keep_their_messages(kind):
    """The first node has stopped waiting for the paused worker when the second one starts."""

    async def publish(node):
        await node.publish("jobs", [node.name, "job"])
        await node.publish("room", [node.name, "broadcast"])

    config = Config() if kind in KINDS else Config(**QUICK)  # a broker's roll call ignores it
    with running_worker(kind) as (worker, options):
        async with AsyncExitStack() as stack:
            with worker.paused():
                first = await stack.enter_async_context(
                    Node(name="first", config=config, wait_for_peers=False, **options)
                )
                await publish(first)
                await asyncio.sleep(discovery.patience_s(config) + 0.2)
                if kind == "seeds":
                    options = {"seeds": [first.endpoint]}
                second = Node(name="second", config=config, wait_for_peers=False, **options)
                await publish(await stack.enter_async_context(second))
                await asyncio.sleep(0.5)
            received = worker.read(4)
        for name in ("first", "second"):
            assert [data for sender, data in received if sender == name] == ["job", "broadcast"]


@pytest.mark.parametrize("kind", NETWORKS)
@async_test
async def test_nodes_that_start_together_get_all_messages_of_each_other(kind):
    async with AsyncExitStack() as stack:
        first, others = stack.enter_context(network(kind))
        started = [
            await stack.enter_async_context(Node(wait_for_peers=False, **x))
            for x in (others, others, first, others)
        ]
        rooms = await asyncio.gather(
            *[stack.enter_async_context(node.subscribe("room")) for node in started]
        )
        for number in range(3):
            for node in started:
                await node.publish("room", number)
        for room in rooms:
            received = [await room.get(timeout=WAIT_S) for _ in range(3 * len(started))]
            for node in started:
                assert [x.data for x in received if x.sender == node.id] == [0, 1, 2]


@async_test
async def test_nodes_that_start_with_their_seed_and_reach_it_in_turn_lose_nothing(monkeypatch):
    monkeypatch.setattr(discovery, "SEED_START_S", 3 * WAIT_S)
    port = free_port()
    endpoint = f"tcp://127.0.0.1:{port}"
    async with Line(port) as line:
        await line.refuse()
        async with (
            Node(seeds=[line.endpoint], name="slow", wait_for_peers=False) as slow,
            Node(endpoint, seeds=[endpoint], wait_for_peers=False),
            Node(seeds=[endpoint], name="quick", wait_for_peers=False) as quick,
            slow.subscribe("quick") as from_quick,
            quick.subscribe("slow") as from_slow,
        ):
            await quick.met(timeout=WAIT_S)
            for node in (slow, quick):
                await node.publish(node.name, "first")
            await line.listen()
            for node, subscription in ((slow, from_slow), (quick, from_quick)):
                await node.wait_for(node.name, timeout=WAIT_S)
                await node.publish(node.name, "second")
                assert await read(subscription, 1) == ["first"]
                assert await read(subscription, 1) == ["second"]


@pytest.mark.slow
@async_test
async def test_request_times_out_while_the_seed_is_silent():
    """`NoMembersError` would claim that there is no worker."""
    config = Config(**QUICK)
    timeout = discovery.patience_s(config) + 0.5
    with running_worker("seeds") as (worker, options):
        async with AsyncExitStack() as stack:
            with worker.paused():
                node = await stack.enter_async_context(
                    Node(config=config, wait_for_peers=False, **options)
                )
                for wait_s in (timeout, 0.1):  # across the end of the wait for a seed, and after it
                    calls = [node.request("jobs", 0, key=x, timeout=wait_s) for x in (None, "k")]
                    for error in await asyncio.gather(*calls, return_exceptions=True):
                        assert type(error) is TimeoutError
                        assert options["seeds"][0] in str(error)
                        assert "nothing was sent" in str(error)
            worker.send_command("read(1)")
            assert (await node.request("jobs", 1, timeout=WAIT_S)).data == "worker"
            assert worker.answer() == [1]


# ---------------------------------------------------------------- new scopes and channels


@pytest.mark.parametrize("sharded", [False, True], ids=["full", "sharded"])
@async_test
async def test_jobs_arrive_although_their_new_scope_is_closed_at_once(sharded):
    with running_worker("seeds", f"node.scope('work', sharded={sharded})") as (worker, options):
        async with Node(wait_for_peers=False, **options) as node:
            for _ in range(4):  # the first time on a new node
                scope = node.scope("work", sharded=sharded)
                for job in range(10):
                    await scope.publish("jobs", job)
                await scope.close()
                await node.flush()
                assert worker.ask("worker.pending") == 10
                assert (worker.read(10), worker.ask("gaps")) == ([*range(10)], [])


@pytest.mark.slow
@pytest.mark.parametrize("suspicion_max_mult", [1, 100], ids=["hidden", "listed"])
@async_test
async def test_jobs_of_a_closed_scope_for_a_stalled_peer_are_reported(suspicion_max_mult, caplog):
    config = Config(suspicion_mult=1, suspicion_max_mult=suspicion_max_mult)
    # With these settings the worker does not assume a gap because of its own pause.
    with running_worker("local", "node.scope('work')", config=NO_SUSPICION) as (worker, options):
        address = Address.parse(worker.ask("str(worker.address)"))
        async with (
            Node(config=config, wait_for_peers=False, **options) as node,
            node.events() as events,
        ):
            await settled(node)
            with worker.paused():
                scope = node.scope("work")
                for job in range(10):
                    await scope.publish("jobs", job)
                await scope.close()
            lost = 0
            async with asyncio.timeout(WAIT_S):
                while lost < 10:
                    if isinstance(event := await anext(events), Lost):
                        assert event.node == address.node
                        lost += event.publications
            await node.send(address, "next")
            assert (lost, worker.read(1)) == (10, ["next"])
            assert worker.ask("gaps")  # one for the loss, and maybe one because it was hidden
            await until(lambda: "may be lost" in caplog.text)


@pytest.mark.slow
@networks("local")
@async_test
async def test_first_jobs_of_a_sharded_channel_outlast_a_pause_of_the_worker(kind):
    calls = {
        "plain": {},
        "keyed": {"key": 1},
        "confirmed": {"confirm": 3 * WAIT_S},
        "both": {"key": 1, "confirm": 3 * WAIT_S},
    }
    with running_worker(kind, "node.scope('work', sharded=True)") as (worker, options):
        for channel in calls:
            worker.run(f"worker.join({channel!r}, queue='workers')")
        async with Node(wait_for_peers=False, **options) as node:
            scope = node.scope("work", sharded=True)
            await settled(node)
            await scope.converged(timeout=WAIT_S)
            with worker.paused():
                receipts = asyncio.gather(*[scope.publish(x, x, **calls[x]) for x in calls])
                await asyncio.sleep(3)
            for receipt in (await receipts)[2:]:
                assert receipt.groups == {"workers": Outcome.DELIVERED}
            assert sorted(worker.read(len(calls))) == sorted(calls)
            await node.flush()
            assert worker.ask("worker.pending") == 0


@pytest.mark.parametrize("call", ["wait_for", "watch"])
@async_test
async def test_first_sharded_member_list_of_a_new_node_is_whole(call):
    async with nodes(3) as owners:
        for owner in owners:
            client = owner.scope("chat", sharded=True).client(owner.name)
            await client.join("room", wait="all", timeout=WAIT_S)
        for seed in owners:
            async with (
                Node(seeds=[seed.endpoint], wait_for_peers=False) as node,
                asyncio.timeout(WAIT_S),
            ):
                chat = node.scope("chat", sharded=True)
                if call == "wait_for":
                    members = await chat.wait_for("room", 0)
                else:
                    async with chat.watch("room") as watch:
                        members = (await anext(watch)).members
                assert sorted(member.id for member in members) == ["n0", "n1", "n2"]


@pytest.mark.parametrize("step_s", [-0.3, -1.5, -3600, 3600])
@async_test
async def test_step_of_the_wall_clock_loses_no_first_message(step_s, monkeypatch):
    async with Node(wait_for_peers=False) as worker, worker.subscribe("news") as news:
        plain = time.time
        monkeypatch.setattr(time, "time", lambda: plain() + step_s)
        async with Node(wait_for_peers=False) as script:
            await script.publish("news", "first")
            assert (await news.get(timeout=WAIT_S)).data == "first"
            (peer,) = await script.met(timeout=WAIT_S)
            assert 0 < time.time() - peer.started_at < 3 * WAIT_S
