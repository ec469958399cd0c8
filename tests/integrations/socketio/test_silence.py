"""Events for clients that have just gone are no loss."""

import asyncio

import pytest

from tests.integrations.silence import silent_nodes
from tests.integrations.socketio.without_sockets import Server
from tests.support.coroutines import async_test
from tests.support.nodes import until

pytestmark = pytest.mark.net


async def address(server, sid):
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
        sender, worker, other = servers = [Server(node=node) for node in made]
        _, sid, stayer = [await server.connected("client") for server in servers]
        await sender.emit("first", to=sid)
        await until(lambda: worker.sent)

        async def end():
            await worker.manager.disconnect(sid, "/", ignore_queue=True)
            if ending != "client":
                await (made[1].close() if ending == "worker" else made[1].drain())

        await asyncio.gather(address(sender, sid), end())
        await address(sender, sid)
        await sender.emit("last", to=stayer)
        await until(lambda: other.sent)
        assert other.sent == [("client", '2["last"]')]
        for server in servers:
            server.manager.thread.cancel()


@async_test
async def test_events_for_an_ended_client_of_the_same_server_cause_no_report(caplog):
    async with silent_nodes(1, caplog) as (node,):
        server = Server(node=node)
        sid = await server.connected("client")
        await server.manager.disconnect(sid, "/", ignore_queue=True)
        await address(server, sid)
        server.manager.thread.cancel()
