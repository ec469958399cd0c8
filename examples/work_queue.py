"""A work queue without a queue server: each job is done, even if a worker dies in the middle of it.

    python examples/work_queue.py work     # in as many terminals as you like
    python examples/work_queue.py 20       # in another one: has twenty jobs done

Stop, kill or add workers at any time. Jobs also wait for a worker that has yet to start.

Nodes of one user on one host find each other; `CRDTPUBSUB_SEEDS` and `CRDTPUBSUB_BIND` name others.
"""

import asyncio
import sys

from crdtpubsub import Node


async def work(node: Node) -> None:
    """Do one job after the other. A job is finished when the loop asks for the next one."""
    async with node.subscribe("jobs", queue="workers") as jobs:
        print("worker: ready", flush=True)
        async for job in jobs:
            again = " (again)" if job.redelivered else ""
            print(f"worker: {job.data}{again}", flush=True)
            await asyncio.sleep(0.05)  # the work, which must be safe to repeat
            await node.publish(f"done.{job.sender}", job.data)


async def produce(node: Node, count: int) -> None:
    """Have the jobs done, and print how many nodes did them."""
    done_by: dict[str, str] = {}  # a job that ran twice counts once
    async with node.subscribe(f"done.{node.id}") as results:
        for number in range(count):
            await node.publish("jobs", f"job {number}", queue="workers")
        while len(done_by) < count:
            result = await results.get()
            done_by[result.data] = result.sender
    print(f"{count} jobs done, by {len(set(done_by.values()))} nodes", flush=True)


async def main() -> None:
    if len(sys.argv) != 2 or not (sys.argv[1] == "work" or sys.argv[1].isdecimal()):
        sys.exit(__doc__)
    async with Node.from_env() as node:
        if sys.argv[1] == "work":
            await work(node)
        else:
            await produce(node, int(sys.argv[1]))


if __name__ == "__main__":
    asyncio.run(main())
