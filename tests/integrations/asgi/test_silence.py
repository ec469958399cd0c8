"""Messages for browsers that have just gone are no loss."""

import asyncio

import pytest

from crdtpubsub._api.for_integrations import open_client
from crdtpubsub.asgi import Channels, TestClient
from crdtpubsub.asgi.rooms import Rooms
from tests.integrations.asgi.direct import by_token
from tests.integrations.silence import silent_nodes
from tests.support.coroutines import async_test
from tests.support.nodes import until

pytestmark = pytest.mark.net


async def publish_and_remove(sockets):
    for number in range(20):
        await sockets.publish("room", {"number": number})
        await asyncio.sleep(0)
    await sockets.remove("room", "ann")
    await sockets.disconnect("ann")
    await sockets.close_topic("room")


@pytest.mark.parametrize("ending", ["browser", "topic", "worker", "drain"])
@async_test
async def test_messages_and_removals_for_a_browser_that_ends_cause_no_report(ending, caplog):
    async with silent_nodes(3, caplog) as made:
        sender, worker, other = (Channels(by_token, node=node) for node in made)
        async with TestClient(other, token="bob") as bob, TestClient(worker, token="ann") as ann:
            await bob.join("lobby")
            await ann.join("room")
            await sender.publish("room", {"number": -1})
            assert await ann.receive("room") == {"number": -1}
            end = {
                "browser": ann.close,
                "topic": lambda: ann.leave("room"),
                "worker": made[1].close,
                "drain": made[1].drain,
            }[ending]
            await asyncio.gather(publish_and_remove(sender), end())
            await publish_and_remove(sender)
            await sender.publish("lobby", {"number": 0})
            assert await bob.receive("lobby") == {"number": 0}


@async_test
async def test_removal_that_follows_the_close_of_the_shared_client_causes_no_report(
    caplog, monkeypatch
):
    close_after_backlog = Rooms.close_after_backlog
    sessions, shared_clients = [], []

    def open_and_record(*arguments, **options):
        shared_clients.append(client := open_client(*arguments, **options))
        return client

    async def close_shared_client_first(rooms, session):
        await shared_clients[0].close()
        await close_after_backlog(rooms, session)
        sessions.append(session)

    monkeypatch.setattr("crdtpubsub.asgi.rooms.open_client", open_and_record)
    monkeypatch.setattr(Rooms, "close_after_backlog", close_shared_client_first)
    async with (
        silent_nodes(1, caplog) as (node,),
        TestClient(Channels(by_token, node=node), token="ann") as ann,
    ):
        await ann.join("room")
        (channel,) = node.channels()
        await node.leave(channel, *node.members(channel))
        await until(lambda: sessions and sessions[0].ended)
