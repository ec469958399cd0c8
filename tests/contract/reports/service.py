"""A service without a logging configuration, which uses every kind of message until stdin ends.

Each line of stdin is a number of peers, which the service prints once it has heard from as many.
"""

import asyncio
import sys
from contextlib import suppress

from crdtpubsub import ClosedError, Node, NoMembersError, UnreachableError
from crdtpubsub.coordination import Election


async def send(node: Node) -> None:
    with suppress(ClosedError):
        while True:
            await node.publish("news", bytes(1000))
            await node.publish("jobs", None)
            await node.publish("news", None, confirm=5)
            with suppress(NoMembersError, UnreachableError, TimeoutError):
                await node.request("jobs", None, timeout=5)
            await asyncio.sleep(0.005)


async def receive(node: Node, channel: str, queue: str | None, heard: set[str]) -> None:
    async with node.subscribe(channel, queue=queue) as messages:
        async for message in messages:
            heard.add(message.sender)
            if message.wants_reply:
                with suppress(ClosedError):
                    await message.reply(None)


async def main(ending: str, layout: str = "") -> None:
    heard: set[str] = set()
    async with asyncio.TaskGroup() as tasks, Node.from_env() as node:
        tasks.create_task(receive(node, "news", None, heard))
        tasks.create_task(receive(node, "jobs", "workers", heard))
        tasks.create_task(send(node))
        print("started", flush=True)
        if layout == "one seed":  # if it is over 2 s late, two would lead, which deserves a warning
            await node.met(1)
        async with Election(node, "cron", grace_s=600):  # a starved leader would warn
            while line := await asyncio.to_thread(sys.stdin.readline):
                heard.clear()
                while sum(x.linked and x.node in heard for x in node.peers()) < int(line):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                print(line, end="", flush=True)
        if ending == "drain":
            await node.drain(timeout=30)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
