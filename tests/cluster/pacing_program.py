"""A publisher or a reader of `tests/cluster/delivery/test_slow_readers.py`.

It calls the function that each line of stdin names.
"""

import json
import logging
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import crdtpubsub
from crdtpubsub import Config, SyncNode

CHANNEL = "frames"
MIB = 1024 * 1024


class Program:
    def __init__(self, name):
        self.name = name
        self.sent = 0
        self.received = {}
        self.gaps = 0
        self.read_s = 0
        self.may_read = threading.Event()

    def start(self, log_path, is_sharded, options, config):
        logging.basicConfig(filename=log_path, format="%(message)s")
        self.node = SyncNode(name=self.name, config=Config(**config), **options).start()
        self.scope = self.node.scope("video", sharded=is_sharded)

    def counter(self, name):
        return self.node.stats().counters.get(name, 0)

    # ---------------------------------------------------------------- a publisher

    def begin_flood(self, count):
        self.flooding = ThreadPoolExecutor().submit(self._flood, count)

    def _flood(self, count):
        for _ in range(count):
            self.scope.publish(CHANNEL, [self.name, self.sent, bytes(MIB)])
            self.sent += 1
        self.node.flush(timeout=60)

    def has_finished(self):
        return self.flooding.done() and self.flooding.result() is None

    # ---------------------------------------------------------------- a reader

    def subscribe(self, options):
        self.frames = self.scope.subscribe(CHANNEL, id="viewer", on_gap=self._on_gap, **options)
        threading.Thread(target=self._read, daemon=True).start()

    def _on_gap(self):
        self.gaps += 1

    def _read(self):
        for frame in self.frames:
            publisher, number, _ = frame.data
            self.received.setdefault(publisher, []).append(number)
            self.may_read.wait()
            time.sleep(self.read_s)

    def read_each_in(self, read_s):
        self.read_s = read_s
        self.may_read.set()

    def pending(self):
        return self.frames.client.pending

    def report(self):
        return {"received": {**self.received}, "gaps": self.gaps}


if __name__ == "__main__":
    program = Program(json.loads(sys.argv[1])[1])
    print(json.dumps(crdtpubsub.__file__), flush=True)
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(getattr(program, function)(*arguments)), flush=True)
