"""Over a broker the caller writes, and the reader's event loop reads, as on a mesh."""

import asyncio
import threading
from contextlib import asynccontextmanager
from functools import partial
from select import select

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._transport.broker.connection import BrokerConnection
from tests.robustness.interrupting import SPARED
from tests.runtime.helpers import lend_to_loop
from tests.support.brokers import KINDS, brokered, linked
from tests.support.coroutines import async_test
from tests.support.gaps import GAP, Log
from tests.support.internals import core_of, engine_of, runtime_of
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, until, wait_until
from tests.support.systems import needs_unix
from tests.transport.broker.helpers import daily, program, with_mutual_tls

pytestmark = pytest.mark.net


@asynccontextmanager
async def loop_receiving(url, **options):
    async with brokered(url) as (here,), brokered(url, **options) as (there,):
        await linked(here, there)
        messages = await there.subscribe("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        lend = partial(lend_to_loop, here, messages, runtime_of(there).loop_receiver)
        await lend()
        yield here, messages, lend


async def check_no_hand_over(monkeypatch, url, **options):
    """Repeat until a message passes no I/O thread, which may have other work at that moment."""
    threads = {}

    def record(plain, self, argument):
        threads.setdefault(plain.__name__, set()).add(threading.get_ident())
        return plain(self, argument)

    async with loop_receiving(url, **options) as (here, messages, lend):
        for plain in (BrokerConnection.write, BrokerConnection.send_now, BrokerConnection.read):
            monkeypatch.setattr(BrokerConnection, plain.__name__, lambda *x, f=plain: record(f, *x))
        async with asyncio.timeout(WAIT_S):
            while threads != {name: {threading.get_ident()} for name in ("send_now", "read")}:
                await lend()
                await until(lambda: core_of(here).wakeups.sleeping)
                await here.publish("room", "the count of Redis is read later")
                await messages.get()
                threads.clear()
                await here.publish("room", bytes(4096), headers={"a": "b"})
                assert (await messages.get()).data == bytes(4096)


@pytest.mark.parametrize("options", [{}, {"bind": "tcp://127.0.0.1:*"}], ids=["via", "listens"])
@async_test
async def test_message_passes_no_io_thread(broker, options, monkeypatch):
    await check_no_hand_over(monkeypatch, broker.url, **options)


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_message_passes_no_io_thread_with_tls(kind, tmp_path, monkeypatch):
    with with_mutual_tls(kind, tmp_path) as broker:
        await check_no_hand_over(monkeypatch, broker.url)


@pytest.mark.slow
@async_test
async def test_blocked_loop_and_a_restart_of_the_broker_lose_nothing(broker):
    async with loop_receiving(broker.url) as (here, messages, lend):
        for is_blocked in (False, True):
            await lend()
            broker.kill()
            here.publish_nowait("room", "meanwhile")
            broker.start()
            if is_blocked:
                wait_until(lambda: messages.client.pending)
            assert (await messages.get(timeout=WAIT_S)).data == "meanwhile"


@async_test
async def test_writes_that_the_socket_takes_in_part_keep_their_order(broker):
    async with loop_receiving(broker.url) as (here, messages, _):
        connection = core_of(here).transport._client.outbound

        class Narrow:
            def __init__(self, sock):
                self.__dict__.update(recv=sock.recv, shutdown=sock.shutdown, close=sock.close)
                self.send = lambda data: sock.send(data[:100])

        connection._socket = Narrow(connection._socket)
        for number in range(20):
            await until(lambda: core_of(here).wakeups.sleeping)
            for size in (0, 3000):
                await here.publish("room", [number, bytes(size)])
            assert [(await messages.get(timeout=WAIT_S)).data for _ in range(2)] == [
                [number, bytes(size)] for size in (0, 3000)
            ]
        assert here.stats().counters["transport_broker_connects"] == 1


@daily("redis")
@async_test
async def test_interrupt_in_a_write_is_raised_and_loses_nothing_else(broker):
    async with loop_receiving(broker.url) as (here, messages, _):
        core, place, broken = core_of(here), 0, True
        (endpoint,) = core.sender.links
        while broken:
            await until(lambda: here.connected)
            send = partial(core.transport.send_asleep, endpoint, b"\xc5p")
            broken = interrupted(place, send, spared=frozenset({"fail_in_caller"}))
            await here.publish("room", place)
            assert (await messages.get(timeout=WAIT_S)).data == place
            place += 1
        assert place > 5


@pytest.mark.slow
@daily("nats")
@async_test
async def test_interrupt_in_a_read_loses_nothing_in_silence(broker):
    async with loop_receiving(broker.url) as (here, messages, lend):
        there, loop, seen = messages.client.node, asyncio.get_running_loop(), Log()
        ann, receiver = there.client(on_gap=seen.gap), runtime_of(there).loop_receiver
        place, broken = 0, True
        while broken:
            loan = await lend()
            ((fd, source),) = loan.sources.items()
            loop.remove_reader(fd)  # called by hand, so as to break into it
            await here.send(ann.address, place)
            select([fd], [], [], 0.1)
            read = partial(source.read, receiver._unhandled, 4096)
            broken = interrupted(place, read, spared=SPARED | {"fail_in_caller"})
            receiver._declined = True
            await here.send(ann.address, "after")
            while "after" not in seen:
                seen.add([await ann.get(timeout=WAIT_S)])
            assert [x for x in seen if x != GAP] == [place, "after"]
            seen.clear()
            place += 1
        assert place > 5


@daily("redis")
@async_test
async def test_timeout_that_a_signal_handler_raises_in_a_write_reaches_the_caller(
    broker, monkeypatch
):
    def time_out(*_):
        raise TimeoutError("the job took too long")

    async with loop_receiving(broker.url) as (here, messages, lend):
        transport = core_of(here).transport
        monkeypatch.setattr(transport._client.outbound, "send_now", time_out)
        with pytest.raises(TimeoutError, match="the job"):
            await asyncio.wait_for(lend_forever(lend), WAIT_S)
        await here.publish("room", "after")
        while (await messages.get(timeout=WAIT_S)).data != "after":
            pass


@async_test
async def test_node_that_closes_right_after_an_interrupted_write_says_goodbye(broker, monkeypatch):
    class Interrupt(BaseException):
        pass

    def interrupt(*_):
        raise Interrupt

    async with loop_receiving(broker.url) as (here, messages, lend):
        monkeypatch.setattr(core_of(here).transport._client.outbound, "send_now", interrupt)
        with pytest.raises(Interrupt):
            await lend_forever(lend)
        await here.close()
        await until(lambda: here.id in engine_of(messages.client.node).cluster.former.left)


async def lend_forever(lend):
    while True:
        await lend()


@daily("nats")
@async_test
async def test_caller_does_not_wait_for_the_connection(broker):
    """Its holder may be in a finalizer that waits for the node's lock, which the caller has."""
    async with loop_receiving(broker.url) as (here, messages, _):
        core, has_it, published = core_of(here), threading.Event(), threading.Event()

        def hold():
            with core.transport._lock:
                has_it.set()
                published.wait(WAIT_S)

        await until(lambda: core.wakeups.sleeping)
        (holder := threading.Thread(target=hold)).start()
        has_it.wait(WAIT_S)
        here.publish_nowait("room", "parked")
        assert holder.is_alive()
        published.set()
        holder.join()
        assert (await messages.get(timeout=WAIT_S)).data == "parked"


FORKS_WHILE_LENT = """
import asyncio, os, sys, warnings
from crdtpubsub import Node

async def main():
    async with Node.from_env() as node:
        while not node._runtime.loop_receiver._served:
            await node.request("echo", node.id, timeout=60)
        if os.fork():
            await node.request("echo", "forked", timeout=60)
        os.read(0, 1)
        os._exit(0)

warnings.filterwarnings("ignore", ".*fork")
asyncio.run(main())
"""


@pytest.mark.slow
@needs_unix("fork")
def test_child_does_not_keep_the_lent_connection_open(broker, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_BROKER", broker.url)
    with (
        SyncNode.from_env() as node,
        node.subscribe("echo") as requests,
        program(FORKS_WHILE_LENT) as parent,
    ):
        while (request := requests.get(timeout=3 * WAIT_S)).data != "forked":
            request.reply(None)
        parent.kill()
        wait_until(lambda: engine_of(node._node).cluster.peers[request.sender].off_broker)
