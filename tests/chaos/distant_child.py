"""The programs of `test_distant_hosts.py`: `python -m tests.chaos.distant_child PROGRAM ARGS`.

Each uses the default settings and `CRDTPUBSUB_` variables, and prints JSON lines. A service runs
until its stdin ends. All hosts share one monotonic clock.
"""

import asyncio
import json
import os
import sys
import time
from itertools import count
from typing import Any

from crdtpubsub import Node, Subscription
from crdtpubsub.coordination import Election
from crdtpubsub.streams import Streams

HOSTS = "abc"
ENTRY = "x" * 100_000
ENTRIES = 20


def say(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, "at": time.monotonic(), **fields}), flush=True)


async def next_line() -> str:
    return await asyncio.to_thread(sys.stdin.readline)


async def publisher(name: str) -> None:
    """Broadcast from the start. After a line on stdin, also send jobs to each host's worker."""
    async with Node.from_env(wait_for_peers=False) as node:
        begun = asyncio.Event()

        async def read_stdin() -> None:
            while await next_line():
                begun.set()

        ended = asyncio.create_task(read_stdin())
        for n in count():
            say("sending", what=["news", name, n])
            await node.publish("news", ["news", name, n])
            if begun.is_set():
                for host in HOSTS:
                    for kind, key in (("job", None), ("keyed", str(n % 7))):
                        say("sending", what=[f"{kind} for {host}", name, n])
                        await node.publish(f"jobs-{host}", [f"{kind} for {host}", name, n], key=key)
            await asyncio.sleep(0.05)
            if ended.done():
                break
        await node.drain()


async def worker(host: str) -> None:
    async def read(messages: Subscription) -> None:
        async for message in messages:
            say("got", what=message.data)

    async with (
        Node.from_env(wait_for_peers=False) as node,
        node.subscribe(f"jobs-{host}", queue="workers") as jobs,
        node.subscribe("news") as news,
        asyncio.TaskGroup() as tasks,
    ):
        say("ready")
        tasks.create_task(read(jobs))
        tasks.create_task(read(news))
        await next_line()
        say("draining")
        await node.drain()


async def candidate() -> None:
    async def lead() -> None:
        say("leading")
        try:
            await asyncio.Event().wait()
        finally:
            say("resigned")

    async def until_decided(election: Election) -> None:
        while election.leader is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        say("ready")

    async with Node.from_env(wait_for_peers=False) as node, Election(node, "cron") as election:
        tasks = [asyncio.create_task(x) for x in (election.run(lead), until_decided(election))]
        await next_line()
    await asyncio.gather(*tasks, return_exceptions=True)


async def responder(name: str) -> None:
    async with (
        Node.from_env(wait_for_peers=False) as node,
        node.subscribe("all", name, id=name) as messages,
    ):
        say("ready")
        ended = asyncio.create_task(next_line())
        ended.add_done_callback(lambda _: asyncio.ensure_future(messages.close()))
        async for message in messages:
            say("got", what=message.data)
            if message.data == "who?":
                await message.reply(name)


def _layer() -> Any:
    from crdtpubsub.django import ChannelLayer  # noqa: PLC0415

    return ChannelLayer(secret_key="the project")


async def consumer() -> None:
    layer = _layer()
    channel = await layer.new_channel()
    await layer.group_add("room", channel)
    say("ready", channel=channel)

    async def read() -> None:
        while True:
            say("got", what=(await layer.receive(channel))["text"])

    reading = asyncio.create_task(read())
    await next_line()
    reading.cancel()


async def django_script(channel: str) -> None:
    """Send to the group, take one consumer out of it, and send again."""
    layer = _layer()
    await layer.group_send("room", {"type": "chat", "text": "first"})
    await layer.group_discard("room", channel)
    await layer.group_send("room", {"type": "chat", "text": "second"})
    await layer.group_add("room", channel)
    await layer.group_send("room", {"type": "chat", "text": "third"})
    say("sent")


async def browser(user: str) -> None:
    """Serve `Channels`, and join a topic there through a WebSocket."""
    from crdtpubsub.asgi import Channels, Presence  # noqa: PLC0415
    from tests.integrations.asgi.client import browser, served  # noqa: PLC0415

    async def authorize(_join: object) -> Presence:
        return Presence(user, {})

    async def show(page: Any) -> None:
        for shown in count():
            await page.until(lambda: len(page.frames) > shown)  # noqa: B023
            say("frame", what=page.frames[shown][3], online=sorted(page.online))

    async with Node.from_env(wait_for_peers=False) as node:
        async with served(Channels(authorize, node=node)) as port, browser(port) as page:
            await page.join("room:1")
            say("ready", online=sorted(page.online))
            showing = asyncio.create_task(show(page))
            await next_line()
            showing.cancel()
        await node.drain()


async def moderator(user: str) -> None:
    from crdtpubsub.asgi import Channels  # noqa: PLC0415

    async def authorize(_join: object) -> None:
        return None

    async with Node.from_env(wait_for_peers=False) as node:
        sockets = Channels(authorize, node=node)
        say("listed", online=sorted(await sockets.presences("room:1")))
        await sockets.remove("room:1", user)


async def keeper() -> None:
    async with Node.from_env(wait_for_peers=False) as node, Streams(node):
        say("ready")
        await next_line()


async def stream_writer() -> None:
    async with (
        Node.from_env(wait_for_peers=False) as node,
        Streams(node, keep_copies=False) as streams,
        streams.writer("answer") as writer,
    ):
        for n in range(ENTRIES):
            await writer.append([n, ENTRY])


async def stream_reader() -> None:
    async with (
        Node.from_env(wait_for_peers=False) as node,
        Streams(node, keep_copies=False) as streams,
    ):
        say("read", what=[entry.data[0] async for entry in streams.read("answer")])


async def rq_job() -> None:
    """Publish, and end as the process of an RQ job does."""
    os.environ["RQ_JOB_ID"] = "1"
    node = await Node.from_env(wait_for_peers=False).start()
    await node.publish("all", "from a job")
    os._exit(0)


async def socketio_server() -> None:
    import socketio  # noqa: PLC0415

    from crdtpubsub.socketio import AsyncManager  # noqa: PLC0415

    class Manager(AsyncManager):
        async def _handle_emit(self, message: dict[str, Any]) -> None:
            say("got", what=message["event"])

    manager = Manager()
    socketio.AsyncServer(client_manager=manager)
    manager.initialize()
    await manager.participants()
    say("ready")
    await next_line()


async def socketio_script() -> None:
    from crdtpubsub.socketio import AsyncManager  # noqa: PLC0415

    await AsyncManager(write_only=True).emit("news", 1)


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](*sys.argv[2:]))
