"""How long from the start of a script's node until its first message has left, and has been read?

Setup     `--subscribers` processes that run already, and a new process for each repeat. All use
          `Node()` with its defaults, in a cluster of their own.
Measures  From before `Node()` until `start` and `publish` return, and until the last
          subscriber has read the message.
Excludes  The start of the interpreter, and imports.
Run       python -m benchmarks.first_message
Prints    One JSON line with medians.
"""

import os
from time import monotonic

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import RECEIVE_S, Children, Pipe
from benchmarks.harness.progress import steps
from benchmarks.harness.stats import medians
from crdtpubsub import Node

CHANNEL = "room"


async def subscriber(pipe: Pipe, cluster: str, subscribers: int, repeat: int) -> None:
    """Report the time at which each message is read."""
    async with Node(cluster=cluster) as node, node.subscribe(CHANNEL) as messages:
        await node.wait_for(CHANNEL, subscribers, timeout=RECEIVE_S)
        pipe.send("ready")
        for _ in range(repeat):
            await messages.get(timeout=RECEIVE_S)
            pipe.send(monotonic())
        await pipe.receive_async()


async def script(pipe: Pipe, cluster: str) -> None:
    """Publish one message, and report the time of each step."""
    began_at = monotonic()
    async with Node(cluster=cluster, wait_for_peers=False) as node:
        times = {"started": monotonic()}
        await node.publish(CHANNEL, "hello")
        times["published"] = monotonic()
    pipe.send((began_at, times))


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--subscribers", type=int, default=4)
    cli.add_argument("--repeat", type=int, default=21)
    args = cli.parse_args()
    cluster, runs = f"first-message-{os.getpid()}", []
    with Children() as children:
        readers = [
            children.start(subscriber, cluster, args.subscribers, args.repeat)
            for _ in range(args.subscribers)
        ]
        for reader in readers:
            reader.receive()
        for _ in steps(range(args.repeat), "script"):
            with Children() as scripts:
                began_at, times = scripts.start(script, cluster).receive()
            times["read"] = max(reader.receive() for reader in readers)
            runs.append({f"{step}_ms": (at - began_at) * 1e3 for step, at in times.items()})
    emit("first_message", f"{args.subscribers} subscribers", **medians(runs))


if __name__ == "__main__":
    run_command(main)
