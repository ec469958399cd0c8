"""A service to deploy: it works on jobs, prints who is in the fleet, and drains on SIGTERM.

The node reads the `CRDTPUBSUB_*` environment variables. The probes `/live` and `/ready` listen on
`HOST` and `PORT`. docs/deployment.md links to the manifests that start this program.
"""

import asyncio
import os
import signal
from contextlib import closing
from functools import partial

from crdtpubsub import Node, Subscription

DRAIN_S = 25  # the manifests allow 30 s between SIGTERM and SIGKILL
JOB_S = 0.05


async def probe(node: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        request = await reader.read(4096)
        # A node that drains or has lost its broker is not ready, but a restart would lose its work.
        is_ready = node.connected and not node.draining
        ok = node.healthy and (request.startswith(b"GET /live ") or is_ready)
        status = "200 OK" if ok else "503 Service Unavailable"
        writer.write(f"HTTP/1.0 {status}\r\n\r\n".encode())


async def print_members(node: Node) -> None:
    async for _ in node.watch("fleet"):
        print("fleet:", *sorted(member.id for member in node.members("fleet")), flush=True)


async def work(jobs: Subscription) -> None:
    async for job in jobs:
        await asyncio.sleep(JOB_S)  # do your work here
        print("done:", job.data, flush=True)
        if job.wants_reply:
            await job.reply(job.data)


async def main() -> None:
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        try:
            loop.add_signal_handler(number, stop.set)
        except NotImplementedError:  # Windows
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(stop.set))
    host = os.environ.get("HOST")  # None: all interfaces, IPv4 and IPv6
    port = int(os.environ.get("PORT", "8080"))
    async with (
        Node.from_env() as node,
        node.subscribe("fleet", id=node.name),
        node.subscribe("jobs", queue="workers") as jobs,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(work(jobs))
        server = await asyncio.start_server(partial(probe, node), host, port)
        with closing(server):  # `async with` would wait for idle connections
            printing = tasks.create_task(print_members(node))
            await stop.wait()
            printing.cancel()
            await node.drain(timeout=DRAIN_S)


if __name__ == "__main__":
    asyncio.run(main())
