"""Sending to a process that is hidden, or whose send buffer is full."""

import asyncio

import pytest

from crdtpubsub._api.for_integrations.joining import silent_peers, skip_peers
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub.django.peers import Peers
from tests.robustness.staging import staged
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, silence
from tests.support.gaps import GAP
from tests.support.nodes import WAIT_S, nodes, until
from tests.support.pairs import pair_of

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("fixed_timeouts")]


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


@pytest.mark.parametrize("kind", ["send", "group", "worker"])
@async_test
async def test_only_the_silent_process_counts_as_silent_until_it_answers(kind):
    async with nodes(3) as [here, silent, healthy]:
        peers, ann = Peers(here, 60.0), silent.client()
        await ann.join("room", queue="workers" if kind == "worker" else None)
        await healthy.client().join("room")
        await here.wait_for("room", 2, timeout=WAIT_S)

        def call():
            return peers.send(ann.address, b"") if kind == "send" else peers.publish("room", b"")

        with io_thread_busy(silent):
            await call()
            if not silent_peers(here):  # a late frame has shown that the peer was only busy
                await call()
            assert silent_peers(here) == {silent.id}
            assert not await peers.all_answer()
        await until(lambda: not silent_peers(here))
        assert (await peers.publish("room", b"")).members == 2
