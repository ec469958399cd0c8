"""The sender or receiver process of `crdtpubsub bench`, which reports in JSON lines on stdout.

The receiver reports its endpoint, its progress and its totals. The sender gets that endpoint, and
reports its connection and its start time. `at` is the monotonic clock, which all processes of a
host share. Both exit when stdin closes, so they never outlive the benchmark.
"""

import asyncio
import json
import os
import sys
from threading import Thread
from typing import Any, Final

from crdtpubsub import Config, Node
from crdtpubsub._api.environment import forget_settings
from crdtpubsub._util.system import monotonic

CHANNEL: Final = "bench"
STALLED_S: Final = 20.0  # the longest wait for the other process
PROGRESS_REPORTS: Final = 50
NUMBER_BYTES: Final = 8  # each message begins with its number


def _report(**report: object) -> None:
    print(json.dumps(report), flush=True)


async def _receive(cluster: str, messages: int) -> None:
    async with Node("tcp://127.0.0.1:*", cluster=cluster) as node:
        subscription = node.subscribe(CHANNEL, max_pending=messages + 1, max_pending_bytes=2**31)
        async with subscription as arriving:
            _report(endpoint=node.endpoint)
            await node.met()  # no limit: a sender that starts slowly has lost no message
            received = disordered = 0
            at = monotonic()
            report_every = max(1, messages // PROGRESS_REPORTS)
            try:
                while received < messages:
                    data = (await arriving.get(timeout=STALLED_S)).data
                    if int.from_bytes(data[:NUMBER_BYTES]) != received:
                        disordered += 1
                    received += 1
                    at = monotonic()
                    if received % report_every == 0:
                        _report(received=received)
            except TimeoutError:
                pass  # the parent reports missing messages as lost
            _report(at=at, received=received, disordered=disordered)
            await asyncio.Event().wait()  # forever: `_end_with_stdin` ends the process


async def _send(cluster: str, messages: int, size_bytes: int, endpoint: str) -> None:
    # Long limits, so that no message is refused when a busy machine delays the receiver.
    config = Config(publish_stall_s=10.0, publish_wait_max_s=20.0)
    async with Node(seeds=[endpoint], cluster=cluster, config=config) as node:
        await node.wait_for(CHANNEL, 1, timeout=STALLED_S)
        _report(connected=True)
        rest = bytes(size_bytes - NUMBER_BYTES)
        refused = 0
        at = monotonic()
        for number in range(messages):
            receipt = await node.publish(CHANNEL, number.to_bytes(NUMBER_BYTES) + rest)
            if not receipt.members:  # the message was queued for no member
                refused += 1
        _report(at=at, refused=refused)
        await asyncio.Event().wait()  # keep the node running, so that it sends what is buffered


def _end_with_stdin() -> None:
    os.read(0, 1)  # blocks until the parent closes the pipe
    os._exit(0)


def _main() -> None:
    forget_settings()
    Thread(target=_end_with_stdin, daemon=True).start()
    options: dict[str, Any] = json.loads(sys.argv[1])
    asyncio.run(_send(**options) if "endpoint" in options else _receive(**options))


if __name__ == "__main__":
    _main()
