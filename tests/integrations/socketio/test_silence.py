"""Events for clients that have just gone are no loss."""

import asyncio
from typing import Any

import pytest

from crdtpubsub import Node
from tests.integrations.silence import silent_nodes
from tests.support.coroutines import async_test
from tests.support.nodes import until

socketio = pytest.importorskip("socketio", reason="python-socketio is not installed")

from crdtpubsub.socketio import AsyncManager  # noqa: E402

pytestmark = pytest.mark.net


async def serve(node: Node, sent: list[str]) -> tuple[Any, str]:
    """Return a server, and the sid of its one client, whose packets go to `sent`."""
    server = socketio.AsyncServer(client_manager=AsyncManager(node=node))

    async def keep(_eio_sid: str, packet: Any) -> None:
        sent.append(packet.data)

    server._send_eio_packet = keep
    server.manager_initialized = True
    server.manager.initialize()
    return server, await server.manager.connect("client", "/")


async def address(server: Any, sid: str) -> None:
    for number in range(20):
        await server.emit("news", number, to=sid)
        await asyncio.sleep(0)
    await server.emit("question", to=sid, callback=print)
    await server.enter_room(sid, "room")
    await server.disconnect(sid)


@pytest.mark.parametrize("ending", ["client", "worker", "drain"])
@async_test
async def test_events_for_a_client_that_ends_cause_no_report(ending, caplog):
    async with silent_nodes(3, caplog) as made:
        to_leaver, to_stayer = list[str](), list[str]()
        sender, _ = await serve(made[0], [])
        worker, sid = await serve(made[1], to_leaver)
        other, stayer = await serve(made[2], to_stayer)
        await sender.emit("first", to=sid)
        await until(lambda: to_leaver)

        async def end() -> None:
            await worker.manager.disconnect(sid, "/", ignore_queue=True)
            if ending != "client":
                await (made[1].close() if ending == "worker" else made[1].drain())

        await asyncio.gather(address(sender, sid), end())
        await address(sender, sid)
        await sender.emit("last", to=stayer)
        await until(lambda: to_stayer)
        assert to_stayer == ['2["last"]']
        for server in (sender, worker, other):
            server.manager.thread.cancel()


@async_test
async def test_events_for_an_ended_client_of_the_same_server_cause_no_report(caplog):
    async with silent_nodes(1, caplog) as (node,):
        server, sid = await serve(node, [])
        await server.manager.disconnect(sid, "/", ignore_queue=True)
        await address(server, sid)
        server.manager.thread.cancel()
