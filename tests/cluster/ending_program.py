"""A publisher or a worker of any release: see `tests.cluster.endings`.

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
from importlib import import_module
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
        options = {} if prefetch is None else {"prefetch": prefetch}  # since 0.9.0
        self.notes = self.node.subscribe("notes")
        self.jobs = self.scope.subscribe(
            CHANNEL, id=self.name, queue="workers", max_pending=1_000_000, **options
        )
        if reads:
            self.reading = threading.Thread(target=self._read_all, daemon=True)
            self.reading.start()

    def _read_all(self):
        for job in self.jobs:
            if isinstance(job, Message):
                self.read.append(job.data)
            if len(self.read) == READ_BEFORE_ENDING:
                self.has_read_enough.set()

    def end(self, ending):
        """End in the midst of the messages."""
        if ending == "block":
            self._leave_block()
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

    def close_after_a_note(self):
        """The close lasts until the other worker has acknowledged the note.

        The publisher gets no early goodbye, as when the closing node still needs its peers.
        Otherwise its jobs would have to arrive within a millisecond.
        """
        self.node.publish("notes", None)
        flush = import_module("crdtpubsub._runtime.operations.flush")
        flush.FinalFlush.peers_ready_for_goodbye = lambda _: ()
        self.node.close()

    def _leave_block(self):
        with self.jobs as jobs:
            self.read += [jobs.get(timeout=WAIT_S).data for _ in range(READ_BEFORE_ENDING)]
            while self.prefetch != 0 and not jobs.client.pending:
                time.sleep(0.001)

    def forget_subscription(self):
        del self.jobs
        gc.collect()

    def finish_reading(self):
        self.jobs.close()
        self.reading.join()
        return self.read

    def close_and_exit(self):
        self.end("close")
        print(json.dumps(self.finish_reading()), flush=True)
        sys.exit()

    def numbers_read(self):
        return self.read


if __name__ == "__main__":
    program = Program(json.loads(sys.argv[1])[1])
    print(json.dumps(crdtpubsub.__file__), flush=True)
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(getattr(program, function)(*arguments)), flush=True)
