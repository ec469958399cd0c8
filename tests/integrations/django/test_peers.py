"""The channel layer beside a node that is new, busy, silent or hidden."""

import asyncio

import pytest

from crdtpubsub import Config, Node
from crdtpubsub._api.for_integrations.joining import skip_peers
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub._protocol.waits import remote_join
from crdtpubsub.django.addressing import GROUP
from crdtpubsub.django.peers import Peers
from tests.integrations.asgi.direct import await_in_thread
from tests.integrations.django.helpers import (
    HELLO,
    got,
    joined,
    new_layer,
    node_of,
    scope_of,
    server,
    swept,
)
from tests.integrations.gaps import signal_gap
from tests.robustness.staging import staged
from tests.support.coroutines import async_test
from tests.support.deafness import deaf
from tests.support.faults import io_thread_busy, silence, stalled
from tests.support.gaps import GAP
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, nodes, until, wait_until
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net


@pytest.mark.usefixtures("fixed_timeouts")
@pytest.mark.parametrize("hung", [False, True])
@async_test
async def test_burst_for_a_hidden_process_arrives_in_call_order(hung):
    async with pair_of("node") as pair:
        peers, burst = Peers(pair.here, 60.0), [bytes([n]) * 20_000 for n in range(100)]
        await pair.cut()
        silence(pair.here, pair.peer)
        skip_peers(pair.here, [pair.peer] if hung else [], 60.0)
        await asyncio.gather(*[peers.send(pair.ann.address, data) for data in burst])
        await pair.here.send(pair.ann.address, b"\xff")
        pair.line.mend()
        got = await pair.read_until(b"\xff")  # a node that was marked as down signals a gap
        assert [data[0] for data in got if data != GAP] == [*range(100), 255]


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_call_waits_at_a_full_buffer_beyond_its_patience():
    async with staged() as stage:
        peers = Peers(stage.here, 60.0)
        stage.fill()
        calling = asyncio.create_task(peers.publish("room", b"it"))
        await until(lambda: stage.lines)
        _, waiting = await asyncio.wait([calling], timeout=2 * SILENT_S)
        assert waiting
        assert await stage.arrived() == [b"it"]
        await calling


# ---------------------------------------------------------------- groups


@pytest.mark.slow
@pytest.mark.usefixtures("_only_io_threads_receive")
@async_test
async def test_group_add_of_a_remote_consumer_waits_for_its_busy_owner():
    async with nodes(2, config=PATIENT) as made:
        owner, caller = [new_layer(node=node) for node in made]
        consumer, listener = await joined(owner, "lobby"), await joined(caller, "beats")
        await caller.group_channels("lobby")
        with deaf(made[0]):
            adding = asyncio.create_task(caller.group_add("room", consumer))
            for _ in range(40):
                await owner.send(listener, HELLO)
                await asyncio.wait([adding], timeout=SILENT_S / 20)
            assert not adding.done()
        await adding
        await caller.group_send("room", HELLO)
        assert await got(owner, consumer) == HELLO


@async_test
async def test_group_add_returns_if_the_consumer_leaves_before_the_caller_looks(caplog):
    layer, owner = server(0), server(1)
    consumer = await joined(owner, "room")
    assert await layer.group_channels("room") == [consumer]
    here, there = await scope_of(0), await scope_of(1)
    with core_of(there.node).lock:
        adding = asyncio.create_task(layer.group_add("other", consumer))
        await until(lambda: core_of(here.node).dispatcher.questions.open)
    wait_until(lambda: here.count(GROUP + "other"))  # these block the loop of `adding`
    await_in_thread(owner.group_discard("other", consumer))
    wait_until(lambda: not here.count(GROUP + "other"))
    await asyncio.wait_for(adding, WAIT_S)
    assert "may not have joined" not in caplog.text


@async_test
async def test_group_add_warns_if_the_accepted_join_does_not_arrive(caplog):
    owner = server()
    consumer = await joined(owner, "room")
    async with Node(config=Config(owner_members_max=1)) as node:
        layer = new_layer(node=node)
        assert await layer.group_channels("room") == [consumer]
        await layer.group_add("other", consumer)
        assert await layer.group_channels("other") == []
    assert f"{consumer} may not have joined group other" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_group_add_warns_if_the_worker_is_hidden_before_its_accepted_join_arrives(
    caplog, monkeypatch
):
    monkeypatch.setattr(remote_join, "SILENT_S", WAIT_S)
    owner = server()
    consumer = await joined(owner, "room")
    async with Node(config=Config(owner_members_max=1, suspicion_max_mult=1)) as node:
        layer = new_layer(node=node)
        assert await layer.group_channels("room") == [consumer]
        adding = asyncio.create_task(layer.group_add("other", consumer))
        await (await scope_of()).wait_for(GROUP + "other", timeout=WAIT_S)
        await until(lambda: not core_of(node).dispatcher.questions.open)
        async with stalled(await node_of()):
            await adding
    assert f"{consumer} may not have joined group other" in caplog.text


@async_test
async def test_first_group_send_reaches_a_normal_channel_while_members_are_loading():
    worker = server()
    await worker.send("jobs", HELLO)
    await worker.receive("jobs")
    await worker.group_add("room", "jobs")
    scope = await scope_of()
    async with scope.client(max_pending=0) as many:
        await scope.join_many((f"other.{n}", many) for n in range(10_000))
        async with Node(wait_for_peers=False) as command:
            await new_layer(node=command).group_send("room", HELLO)
        assert await got(worker, "jobs") == HELLO


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_group_discard_warns_of_a_hung_owner(caplog):
    owner, remover = server(0), server(1)
    consumer = await joined(owner, "room")
    assert await remover.group_channels("room") == [consumer]
    with io_thread_busy(await node_of(0)):
        await remover.group_discard("room", consumer)
        await until(lambda: "has not confirmed the removal of its members" in caplog.text)


@async_test
async def test_gaps_are_logged_once_for_all_consumers(caplog):
    layer = server(capacity=1)
    for _ in range(3):
        await joined(layer, "room")
        await layer.group_send("room", HELLO)  # a full inbox is no gap
    await swept()
    assert "missed" not in caplog.text
    for _ in range(3):
        signal_gap(await node_of())
        await swept()
    levels = [record.levelname for record in caplog.records if "missed" in record.getMessage()]
    assert levels == ["WARNING"]
