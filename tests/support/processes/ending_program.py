"""A publisher or a worker: see `tests.support.processes.endings`.

It calls the function that each line of stdin names. It never closes its node unless it is asked to,
so at the end of stdin it exits as a plain script does.
"""

import gc
import json
import logging
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import crdtpubsub
from crdtpubsub import Address, ClosedError, DrainError, Lost, Message, SyncNode

CHANNEL = "jobs"
BURST = 10
READ_BEFORE_ENDING = 50
WAIT_S = 20


class Program:
    def __init__(self, name):
        self.name = name
        self.pool = ThreadPoolExecutor()
        self.numbers = count()
        self.accepted, self.read, self.losses = [], [], []
        self.redelivered = []
        self.stops_sending, self.has_read_enough = threading.Event(), threading.Event()

    def start(self, log_path, is_sharded, options):
        logging.basicConfig(filename=log_path, format="%(message)s")
        self.node = SyncNode(name=self.name, wait_for_peers=False, **options)
        self.noting = threading.Thread(target=self._note, args=[self.node.events()], daemon=True)
        self.noting.start()
        self.node.start()
        self.scope = self.node.scope("work", sharded=is_sharded)

    def _note(self, events):
        for event in events:
            if isinstance(event, Lost):
                self.losses.append([event.reason, event.publications])

    def pid(self):
        return os.getpid()

    def counters(self):
        with suppress(ClosedError):
            return dict(self.node.stats().counters)
        return {}

    def close(self):
        """Return the reason and the count of each `Lost` event."""
        self.node.close()
        self.noting.join()
        return self.losses

    # ---------------------------------------------------------------- the publisher

    def start_sending(self, kind, worker):
        with self.scope.watch(CHANNEL) as changes:
            for _ in changes:
                members = {member.id: member for member in self.scope.members(CHANNEL)}
                if members.keys() == {worker, "stayer"}:
                    break
        self.stops_sending.clear()
        self.sending = self.pool.submit(self._keep_sending, kind, members[worker])

    def _keep_sending(self, kind, member):
        while not self.stops_sending.wait(0.001):
            for _ in range(BURST):
                number = next(self.numbers)
                if self._send(kind, member, number).members:
                    self.accepted.append(number)

    def _send(self, kind, member, number):
        if kind == "member":
            return self.scope.send(member, number)
        if kind == "address":
            return self.scope.send(Address(member.node, member.id), number)
        if kind == "confirmed":
            return self.scope.publish(CHANNEL, number, confirm=WAIT_S)
        return self.scope.publish(CHANNEL, number, key=number if kind == "keyed" else None)

    def remove(self, worker):
        (member,) = [member for member in self.scope.members(CHANNEL) if member.id == worker]
        assert self.scope.leave(CHANNEL, member)

    def stop_sending(self):
        """Return the numbers that a receipt has accepted, and the error of `flush`, if any."""
        self.stops_sending.set()
        self.sending.result()
        try:
            self.node.flush(timeout=WAIT_S)
        except DrainError as error:
            return self.accepted, str(error)
        return self.accepted, None

    # ---------------------------------------------------------------- a worker

    def subscribe(self, reads, prefetch):
        self.prefetch = prefetch
        self.jobs = self.scope.subscribe(
            CHANNEL, id=self.name, queue="workers", max_pending=1_000_000, prefetch=prefetch
        )
        if reads:
            self.start_reading()

    def start_reading(self):
        self.reading = threading.Thread(target=self._read_all, daemon=True)
        self.reading.start()

    def _read_all(self):
        for job in self.jobs:
            if isinstance(job, Message):
                self._note_read(job)
            if len(self.read) == READ_BEFORE_ENDING:
                self.has_read_enough.set()

    def _note_read(self, job):
        if job.redelivered:
            self.redelivered.append(job.data)
        self.read.append(job.data)

    def end(self, ending):
        """End in the midst of the messages."""
        if ending in ("block", "raise"):
            self._leave_block(raises=ending == "raise")
            return
        self.wait_for_messages()
        {
            "close": self.jobs.close,
            "leave": lambda: self.jobs.client.leave(CHANNEL),
            "scope": self.scope.close,
            "node": self.node.close,
            "drain": self.node.drain,
        }[ending]()

    def wait_for_messages(self):
        assert self.has_read_enough.wait(WAIT_S)

    def _leave_block(self, raises):
        with suppress(RuntimeError), self.jobs:
            self.stop_in_a_job()
            if raises:
                raise RuntimeError

    def stop_in_a_job(self):
        """Return when one job runs, and others are unread."""
        for _ in range(READ_BEFORE_ENDING):
            self._note_read(self.jobs.get(timeout=WAIT_S))
        while self.prefetch != 0 and not self.jobs.client.pending:
            time.sleep(0.001)

    def forget_subscription(self):
        del self.jobs
        gc.collect()

    def finish_reading(self):
        self.jobs.close()
        self.reading.join()
        return self.numbers_read()

    def close_and_exit(self):
        self.end("close")
        print(json.dumps(self.finish_reading()), flush=True)
        sys.exit()

    def numbers_read(self):
        """Return all, and those that had `redelivered`."""
        return self.read, self.redelivered


if __name__ == "__main__":
    program = Program(json.loads(sys.argv[1])[1])
    print(json.dumps(crdtpubsub.__file__), flush=True)
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(getattr(program, function)(*arguments)), flush=True)
