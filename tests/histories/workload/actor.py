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

from crdtpubsub import ClosedError, Config, CrdtPubSubError, Member, Message, Outcome, Receipt
from tests.histories import records, settings
from tests.histories.workload.pace import Pace

FAILED: Final = object()


class Actor:
    """The state that the parts of the workload share."""

    def __init__(self, style, *, directory, process, host, seed, round_trip_s, **node_options):
        self.style, self.name, self.host = style, process, host
        self.distance_s = settings.FORMING_ROUND_TRIPS * round_trip_s
        """What a call that must succeed adds to its timeout."""
        self.record = records.Journal(Path(directory), process).add
        self.numbers = count()
        self.pace = Pace(style, round_trip_s)
        self.is_working = True
        """False once the process should begin no more work."""
        self.is_closing = False
        self.hurried_at = 0.0
        """When the driver last asked for the end of all meetings."""
        self.readers = []
        """The tasks that read the clients' queues."""
        self.followed = set()
        self._seed = seed
        self._scopes = {}
        self._capture_logs(Path(directory, f"{process}.log"))
        options = {**node_options, "name": process, "config": Config(**settings.CONFIG)}
        self.node = style.node_class(**options, state_dir=Path(directory, "state"))

    def rng(self, purpose):
        """Return a generator for one activity, whose choices the other threads do not change."""
        return Random(f"{self._seed} {self.name} {purpose}")

    def scope_of(self, channel):
        """Return the scope of a channel. A named scope opens at its first use."""
        name = settings.scope_name(channel)
        if name == "default":
            return self.node
        if name not in self._scopes:
            self._scopes[name] = self.node.scope(name, sharded=name == "sharded")
        return self._scopes[name]

    async def start(self):
        since = time.monotonic()
        self.spawn(self._record_events(self.node.events()))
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
        """Return whether the call has succeeded."""
        flushed = await self.call("flush", timeout_s, lambda _: self.node.flush(timeout=timeout_s))
        return flushed is not FAILED

    async def drain(self):
        self._begin_closing()
        timeout_s = 5 + 2 * self.distance_s  # it asks the peers before and after it leaves
        await self.call("drain", timeout_s, lambda _: self.node.drain(timeout=timeout_s))

    async def close(self):
        self._begin_closing()
        await self.call("close", 13, lambda _: self.node.close())

    def terminate(self):
        """The workload does not handle the signal, so the process ends amid its work."""
        self._begin_closing(by_signal=True)
        signal.raise_signal(signal.SIGTERM)

    def _begin_closing(self, by_signal=False):
        self.is_working, self.is_closing = False, True
        counters = self.node.stats().counters
        names = ("pipe_writes", "jobs_adopted", "credits_lapsed", "waited_for_reader")
        self.record(records.Closing(by_signal, **{name: counters[name] for name in names}))

    def spawn(self, coroutine):
        """Run a coroutine concurrently. An unexpected exception is recorded as an error."""
        return self.style.spawn(self._guard(coroutine))

    async def _guard(self, coroutine):
        try:
            await coroutine
        except Exception as error:  # noqa: BLE001 - the judge reports it
            if not (isinstance(error, ClosedError) and self.is_closing):
                self.record(records.Logged(logging.ERROR, traceback.format_exc()))

    async def call(self, operation, limit_s, function, *, cancel_after_s=None, **details):
        """Call `function(number)`, and record the call and its result or documented error.

        Return the result, or `FAILED` after an error.
        """
        number = next(self.numbers)
        self.record(records.Called(number, operation, limit_s, **details))
        try:
            if cancel_after_s is None:
                result = await self.style.result(function(number))
            else:
                async with asyncio.timeout(cancel_after_s):
                    result = await function(number)
        except (CrdtPubSubError, TimeoutError) as error:
            name = type(error).__name__ if str(error) else "cancelled"
            self.record(records.Returned(number, error=name, text=str(error)))
            return FAILED
        self.record(records.Returned(number, **_describe(result)))
        return result

    async def _record_events(self, events):
        async for event in self.style.iterate(events):
            node_id = getattr(event, "node", "")
            messages = getattr(event, "publications", 1)
            self.record(records.Event(type(event).__name__, node_id, messages))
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
        case tuple() if all(isinstance(member, Member) for member in result):
            return {"members": sorted(member.id for member in result)}
        case int():
            return {"count": int(result)}
    return {}
