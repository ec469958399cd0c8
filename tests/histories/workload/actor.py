"""The node of a process, and the recording of its calls, events and logs."""

import asyncio
import logging
import signal
import time
import traceback
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

from crdtpubsub import ClosedError, Config, CrdtPubSubError, Message, Outcome, Receipt
from tests.histories import records, settings

DRAIN_TIMEOUT_S: Final = 5.0
WAKE_INTERVAL_S: Final = 0.2


class Actor:
    """The state that the parts of the workload share."""

    def __init__(self, style, *, directory, process, host, seed, **node_options):
        self.style, self.name, self.host = style, process, host
        self.record = records.Journal(Path(directory), process).add
        self.numbers = count()
        self.is_working = True
        """False between two rounds, and once the node closes."""
        self.is_closing = False
        self._activities = []
        self._readers = []
        self._seed = seed
        self._rngs = {}
        self._sharded_scope = None
        self._capture_logs(Path(directory, f"{process}.log"))
        options = {**node_options, "name": process, "config": Config(**settings.CONFIG)}
        self.node = style.node_class(**options, state_dir=Path(directory, "state"))

    def rng(self, purpose):
        """Return the generator of one activity, whose choices the other threads do not change."""
        return self._rngs.setdefault(purpose, Random(f"{self._seed} {self.name} {purpose}"))

    def scope_of(self, channel):
        """Return the scope of a channel. The sharded one opens at its first use."""
        if not settings.is_sharded(channel):
            return self.node
        if self._sharded_scope is None:
            self._sharded_scope = self.node.scope("sharded", sharded=True)
        return self._sharded_scope

    # ---------------------------------------------------------------- the node

    async def start(self):
        since = time.monotonic()
        self.spawn_reader(self._record_events(self.node.events()))
        await self.style.result(self.node.start())
        self.record(records.Started(since, self.node.id, self.host, self.style.is_asyncio))

    async def wait_for_broker(self):
        events = self.node.events()
        if self.node.connected:
            return
        async for _ in self.style.iterate(events):
            if self.node.connected:
                return

    async def flush(self, timeout_s):
        await self.call("flush", lambda _: self.node.flush(timeout=timeout_s))

    async def drain(self):
        self._begin_closing()
        await self.call("drain", lambda _: self.node.drain(timeout=DRAIN_TIMEOUT_S))

    async def close(self):
        self._begin_closing()
        await self.call("close", lambda _: self.node.close())

    def terminate(self):
        """The workload does not handle the signal, so the process ends amid its work."""
        self._begin_closing(by_signal=True)
        signal.raise_signal(signal.SIGTERM)

    def _begin_closing(self, by_signal=False):
        self.is_working = False
        self.is_closing = True
        counters = self.node.stats().counters
        self.record(records.Closing(by_signal, counters["pipe_writes"], counters["jobs_adopted"]))

    # ---------------------------------------------------------------- concurrency

    def spawn(self, coroutine):
        """Run a coroutine concurrently. An unexpected exception is recorded as an error."""
        return self.style.spawn(self._guard(coroutine))

    async def _guard(self, coroutine):
        try:
            await coroutine
        except Exception as error:  # noqa: BLE001 - the judge reports it
            if not (isinstance(error, ClosedError) and self.is_closing):
                self.record(records.Logged(logging.ERROR, traceback.format_exc()))

    def begin(self, activity):
        """Spawn a coroutine for which `end_work` waits."""
        self._activities.append(self.spawn(activity))

    async def rest(self, seconds):
        """Sleep, but only until the work of the round ends. Return whether it goes on."""
        until = time.monotonic() + seconds
        while self.is_working and (left_s := until - time.monotonic()) > 0:
            await self.style.sleep(min(left_s, WAKE_INTERVAL_S))
        return self.is_working

    async def end_work(self):
        self.is_working = False
        while self._activities:
            await self.style.join(self._activities.pop())

    def spawn_reader(self, coroutine):
        """Spawn a coroutine for which `finish_reading` waits."""
        reader = self.spawn(coroutine)
        self._readers.append(reader)
        return reader

    async def finish_reading(self):
        """Wait until the queues of the closed node are empty."""
        while self._readers:
            await self.style.join(self._readers.pop())

    # ---------------------------------------------------------------- records

    async def call(self, operation, function, *, cancel_after_s=None, **details):
        """Call `function(number)`, and record the call and its result or documented error."""
        number = next(self.numbers)
        self.record(records.Called(number, operation, **details))
        try:
            if cancel_after_s is None:
                result = await self.style.result(function(number))
            else:
                async with asyncio.timeout(cancel_after_s):
                    result = await function(number)
        except (CrdtPubSubError, TimeoutError) as error:
            name = type(error).__name__ if str(error) else "cancelled"
            self.record(records.Returned(number, error=name, text=str(error)))
        else:
            self.record(records.Returned(number, **_describe(result)))

    async def _record_events(self, events):
        async for event in self.style.iterate(events):
            self.record(records.Event(type(event).__name__, getattr(event, "node", "")))
            logging.getLogger("crdtpubsub.histories").info("%r", event)

    def _capture_logs(self, path):
        """Write the whole log to `path`, and also record its warnings and errors."""
        logging.basicConfig(filename=path, format="%(asctime)s %(levelname)s %(message)s")
        logging.getLogger("crdtpubsub").setLevel(logging.INFO)
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda line: self.record(
            records.Logged(line.levelno, handler.format(line), getattr(line, "crdtpubsub_kind", ""))
        )
        logging.getLogger().addHandler(handler)


def _describe(result):
    match result:
        case Receipt():
            nodes = {"owners": dict(result.owners), "held": list(result.held)}
            is_kept = result.groups.get(settings.GROUP) in (Outcome.QUEUED, Outcome.DELIVERED)
            return {**nodes, "has_members": result.members > 0, "is_kept": is_kept}
        case Message():
            return {"reply": result.data[:2]}
    return {}
