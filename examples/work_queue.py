"""A work queue without a queue server: each job is done, even if a worker dies in the middle of it.

    python examples/work_queue.py work     # in as many terminals as you like
    python examples/work_queue.py 20       # in another one: has twenty jobs done

Nodes of one user on one host find each other; `CRDTPUBSUB_SEEDS` and `CRDTPUBSUB_BIND` name others.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter

from crdtpubsub import Message, Node, NoMembersError, UnreachableError

AT_A_TIME = 64  # so that no job waits long for its turn
DONE_WITHIN_S = 60.0


async def work(node: Node) -> None:
    """Do one job after the other. Workers can be started and stopped at any time."""
    async with node.subscribe("jobs") as jobs:
        print("worker: ready", flush=True)
        async for job in jobs:
            try:
                print(f"worker: {job.data}", flush=True)
                await asyncio.sleep(0.05)  # the work
                await job.reply("done")  # only now, so that a job counts as done when it is
            except Exception as error:  # noqa: BLE001  (a malformed job must not end the worker)
                if job.wants_reply:
                    await job.fail(error)


async def do(node: Node, job: str) -> Message:
    """Ask one worker after the other, until one answers that the job is done.

    If a worker dies after its work and before its answer, another one does the job again.
    """
    while True:
        try:
            return await node.request("jobs", job, timeout=DONE_WITHIN_S)
        except NoMembersError:
            await node.wait_for("jobs")
        except (UnreachableError, TimeoutError) as error:
            print(f"{job} is tried again: {error}", flush=True)
            await asyncio.sleep(0.1)


async def produce(node: Node, count: int) -> None:
    """Have the jobs done, and print how many nodes did them."""
    await node.wait_for("jobs", 1, timeout=60)
    places = asyncio.Semaphore(AT_A_TIME)

    async def one(number: int) -> Message:
        async with places:
            return await do(node, f"job {number}")

    answers = await asyncio.gather(*[one(number) for number in range(count)])
    workers = Counter(answer.sender for answer in answers)
    print(f"{workers.total()} of {count} jobs done, by {len(workers)} nodes", flush=True)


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
