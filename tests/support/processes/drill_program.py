"""A worker that writes each start and end of a job to a journal: see `drill.py`.

It stays in its first job until it gets an order, which says how to go on or to end. It calls the
function that each line of stdin names.
"""

import asyncio
import json
import logging
import sys
import threading
from concurrent.futures import Future
from pathlib import Path

import crdtpubsub
from crdtpubsub import Config, Node


class Program:
    def __init__(self, name):
        self.name = name
        self.is_subscribed = threading.Event()
        self.ending = Future()

    # ---------------------------------------------------------------- commands

    def start(self, log_path, is_sharded, options, config):
        logging.basicConfig(filename=log_path, format="%(message)s")
        self.journal = Path(log_path).with_name("journal")
        self.is_sharded = is_sharded
        self.node = Node(name=self.name, config=Config(**config), **options)

    def counters(self):
        return dict(self.node.stats().counters)

    def wait_until_subscribed(self):
        self.is_subscribed.wait()

    def drain(self):
        asyncio.run_coroutine_threadsafe(self.node.drain(timeout=20), self.loop)

    # ---------------------------------------------------------------- the worker

    def note(self, event, job):
        with self.journal.open("a") as journal:
            journal.write(json.dumps([event, job.data, self.name, job.redelivered]) + "\n")

    async def work(self):
        self.loop = asyncio.get_running_loop()
        async with self.node:
            scope = self.node.scope("work", sharded=self.is_sharded)
            async with scope.subscribe("jobs", queue="workers") as jobs:
                self.is_subscribed.set()
                async for job in jobs:
                    self.note("start", job)
                    ending = await asyncio.wrap_future(self.ending)
                    if ending == "raise":
                        raise ValueError("the job has failed")
                    if ending == "cancel":
                        asyncio.current_task().cancel()
                        await asyncio.Future()
                    self.note("end", job)
                    if ending == "break":
                        break
                    if ending == "sys.exit(0)":
                        sys.exit(0)

    def end_job(self, ending):
        self.ending.set_result(ending)


def serve(program, lines):
    for line in lines:
        function, *arguments = json.loads(line)
        if function == "exit":
            return
        print(json.dumps(getattr(program, function)(*arguments)), flush=True)


def main():
    program = Program(json.loads(sys.argv[1])[1])
    print(json.dumps(crdtpubsub.__file__), flush=True)
    lines = sys.stdin.buffer.raw  # a daemon thread must hold no buffer's lock at the exit
    serve(program, [next(lines)])
    if program.name == "daemon":  # the program ends in the middle of a job, and closes nothing
        threading.Thread(target=asyncio.run, args=[program.work()], daemon=True).start()
        serve(program, lines)
    else:
        threading.Thread(target=serve, args=[program, lines], daemon=True).start()
        asyncio.run(program.work())


if __name__ == "__main__":
    main()
