"""Over a broker the caller writes, and the reader's event loop reads, as on a mesh."""

import asyncio
import socket
import threading
from contextlib import closing
from threading import RLock

import pytest

from crdtpubsub._transport.broker.connection import BrokerConnection
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, until, wait_until
from tests.transport.broker.helpers import daily, loop_receiving

pytestmark = pytest.mark.net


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


@pytest.mark.parametrize(
    ("broker", "options"),
    [("redis", {}), ("nats", {}), ("redis", {"bind": "tcp://127.0.0.1:*"})],
    ids=["redis", "nats", "listens too"],
    indirect=["broker"],
)
@async_test
async def test_message_passes_no_io_thread(broker, options, monkeypatch):
    await check_no_hand_over(monkeypatch, broker.url, **options)


@daily("redis")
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
async def test_writes_that_the_socket_takes_in_part_keep_their_order():
    loop, (ours, server) = asyncio.get_running_loop(), socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    ours.setblocking(False)
    server.setblocking(False)
    sent, received = bytearray(), bytearray()
    with server, closing(BrokerConnection(loop, ours, RLock())) as connection:
        for number in range(20):
            sent += (data := bytes([number]) * 30_000)
            (connection.write if number % 3 == 2 else connection.send_now)(data)
            received += await loop.sock_recv(server, 20_000)  # there is room, but older bytes wait
        while len(received) < len(sent):
            received += await loop.sock_recv(server, 20_000)
    assert received == sent
