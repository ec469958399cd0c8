"""The program of a pod that publishes jobs and sends requests at a steady rate, until SIGTERM."""

import asyncio
import signal
from itertools import count

from crdtpubsub import Node

INTERVAL_S = 0.1
TIMEOUT_S = 10


async def ask(node, name):
    try:
        assert (await node.request("jobs", name, timeout=TIMEOUT_S)).data == name
    except Exception as error:  # noqa: BLE001
        print(f"{name} has failed: {error!r}", flush=True)


async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with Node.from_env() as node, asyncio.TaskGroup() as requests:
        await node.wait_for("jobs")
        for number in count():
            if stop.is_set():
                break
            await node.publish("jobs", f"job-{number}")
            requests.create_task(ask(node, f"request-{number}"))
            print("sent:", f"job-{number}", f"request-{number}", flush=True)
            await asyncio.sleep(INTERVAL_S)


if __name__ == "__main__":
    asyncio.run(main())
