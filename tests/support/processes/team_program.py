"""A publisher or a worker: see `tests.support.processes.team`.

It calls the function that each line of stdin names, and exits as a plain script does.
"""

import json
import logging
import sys
import threading

import crdtpubsub
from crdtpubsub import Config, QueueFullError, SyncNode

CHANNEL = "jobs"
WAIT_S = 20


class Program:
    def __init__(self, name):
        self.name = name
        self.begun = []
        self.is_released = threading.Event()

    def start(self, log_path, is_sharded, options, config):
        logging.basicConfig(filename=log_path, format="%(message)s")
        self.node = SyncNode(name=self.name, config=Config(**config), **options).start()
        self.scope = self.node.scope("work", sharded=is_sharded)

    def counters(self):
        return dict(self.node.stats().counters)

    # ---------------------------------------------------------------- the publisher

    def wait_for_workers(self, count):
        self.scope.wait_for(CHANNEL, count, timeout=WAIT_S)

    def publish(self, jobs):
        for job in jobs:
            self.scope.publish(CHANNEL, job)

    def flush(self):
        self.node.flush(timeout=WAIT_S)

    def flood(self, count, size_bytes):
        """Publish large jobs until one is rejected. Return how many were accepted."""
        for job in range(count):
            try:
                self.scope.publish(CHANNEL, [job, bytes(size_bytes)])
            except QueueFullError:
                return job
        return count

    # ---------------------------------------------------------------- a worker

    def work(self, options):
        """Work until the end. The job `long` lasts until `release`, and the others take no time."""
        self.jobs = self.scope.subscribe(CHANNEL, id=self.name, queue="workers", **options)
        threading.Thread(target=self._work, daemon=True).start()

    def _work(self):
        for job in self.jobs:
            self.begun.append(job.data)
            if job.data == "long":
                self.is_released.wait()

    def release(self):
        self.is_released.set()

    def jobs_begun(self):
        return self.begun


if __name__ == "__main__":
    program = Program(json.loads(sys.argv[1])[1])
    print(json.dumps(crdtpubsub.__file__), flush=True)
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(getattr(program, function)(*arguments)), flush=True)
