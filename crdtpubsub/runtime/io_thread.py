"""The I/O thread: feeds transport events to the engine, and sends the outboxes as frames."""

from __future__ import annotations

from collections.abc import Iterator
from time import monotonic

from crdtpubsub.engine import effects as ef
from crdtpubsub.engine import events as ev
from crdtpubsub.links.slicing import slices
from crdtpubsub.native import sleep
from crdtpubsub.runtime import notices
from crdtpubsub.runtime.addresses import Addresses
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.delivery import deliver_run
from crdtpubsub.runtime.dialer import Dialer
from crdtpubsub.runtime.failures import PAUSE_S, Failures
from crdtpubsub.runtime.fast.memory import collect_new
from crdtpubsub.runtime.fast.nap import NAP_S, should_nap
from crdtpubsub.runtime.fast.receive import LoopReceiver
from crdtpubsub.runtime.flush import FinalFlush, request_acks
from crdtpubsub.runtime.limits import LIMITS
from crdtpubsub.runtime.logs import log
from crdtpubsub.runtime.reports import LOGGED
from crdtpubsub.transport.base import (
    Connected,
    Disconnected,
    Failed,
    FrameIn,
    HandshakeFailed,
    Refused,
    TransportEvent,
    Writable,
)
from crdtpubsub.wire.codec import Assemblies, Decoder, FrameError, advertised_by_stranger
from crdtpubsub.wire.messages import Goodbye

__all__ = ["GOODBYE_S", "IOThread"]

GOODBYE_S = 0.25
"""How long a closing node waits for its last frames to be sent."""

TURN_S = 0.001
"""Time budget for transport events in one iteration. Other work, such as probe replies, waits."""
BULK_BYTES = 4096
"""A longer frame carries hundreds of members, unless it carries publications."""
TICK_BACKOFF_MAX_S = 1.0
"""Upper bound of the exponential backoff for a failed tick, which starts at `PAUSE_S`."""
POLLS_FAILED_MAX = 10
"""After more consecutive poll failures than this, the sockets count as lost and the node closes."""


class IOThread:
    """The loop body and the shutdown sequence of a node's I/O thread."""

    def __init__(self, core: Core, decoder: Decoder, addresses: Addresses) -> None:
        self.core = core
        self.addresses = addresses
        self.dialer = Dialer(core)
        self.decoder = decoder
        engine = core.engine
        self.assemblies = Assemblies(
            engine.me,
            decoder,
            core.config.assemblies_bytes_max,
            held=engine.listed,
            count=self._count,
        )
        self.loop_receiver = LoopReceiver(core, self._process_frame_now)
        self.failures = Failures(core)
        self._polls_failed = 0  # in a row
        self._tick_at = self._tick_backoff_s = 0.0  # retry time and backoff of a failed tick
        self._next_link = 0
        self._records_sent = 0  # in the last iteration
        self._malformed: list[str] = []  # errors for the I/O thread to log
        self._leftover: Iterator[None] | None = None  # events left by the last iteration

    def turn(self) -> None:
        """Run one iteration: wait for events and handle them. `Failures` isolates each step."""
        core, attempt = self.core, self.failures.attempt
        try:
            deadline, events = self._wait()
        except Exception as error:  # noqa: BLE001  (see `_poll_failed`)
            self._poll_failed(error)
            return
        self._polls_failed = 0
        self._process_for(TURN_S)
        if core.engine.owes_answers:  # before waking readers, which may delay this thread
            attempt("answers", core.send_answers)
            attempt("send", self._send)
        woke = bool(core.to_wake or (core.ring_due and core.bell))
        if woke:  # early, so that readers run during the rest of the iteration
            attempt("wake", core.run_deferred, wake=False)
        now = monotonic()
        attempt("lead", self.loop_receiver.choose_thread, now, events=events, woke=woke)
        # Unprocessed events may contain answers that arrived in time, so timeouts wait for them.
        due = self._leftover is None and now >= deadline
        if due:
            self._tick(now)
        if due or self.addresses.has_answers:
            attempt("seeds", self._refresh_addresses, now)
        while core.sender.lagging:
            attempt("lagging", self._lagging, core.sender.lagging.pop())
        if core.fan_out.messages:
            attempt("fan_out", core.fan_out.flush)
        if core.overflowed:  # one batch per iteration: a client may have thousands of memberships
            attempt("overflowed", self._remove_overflowed)
        if due or self.dialer.has_answers:
            attempt("names", self.dialer.poll, now)
        while core.dials:
            attempt("dial", self.dialer.perform, core.dials.pop(0))
        if core.performer.taken:
            attempt("taken", core.send_taken)
        self._records_sent = 0
        if core.sender.ready:
            attempt("send", self._send)
        core.ran_postponed = False
        if core.to_wake or core.ring_due:
            attempt("wake", core.run_deferred, wake=False)
        if core.notes:
            attempt("notes", core.report_notes)
        while self._malformed:
            log.warning("%s: dropped a frame: %s", core.name, self._malformed.pop(0))
        attempt("notices", core.reporter.report_due, now, core.transport.stats)
        if self.failures.fresh:
            self.failures.report()

    def _poll_failed(self, error: Exception) -> None:
        """Back off after a failed poll. Re-raise `error` beyond `POLLS_FAILED_MAX` in a row."""
        self._polls_failed += 1
        if self._polls_failed > POLLS_FAILED_MAX:
            raise error
        self.failures.note("poll", error)
        self.failures.report()
        sleep(PAUSE_S * self._polls_failed)

    def _tick(self, now: float) -> None:
        """Run the engine's timers. Back off on failure, because the deadline stays due."""
        with self.core.lock:
            tick = ev.Tick(self.core.sender.overdue())
        if self.failures.attempt("tick", self._handle, tick):
            self._tick_backoff_s = 0.0
        else:
            self._tick_backoff_s = min(max(PAUSE_S, 2 * self._tick_backoff_s), TICK_BACKOFF_MAX_S)
            self._tick_at = now + self._tick_backoff_s
        self.failures.attempt("assemblies", self.assemblies.sweep)

    def _refresh_addresses(self, now: float) -> None:
        if (seeds := self.addresses.poll(self.core, now)) is not None:
            self._handle(ev.SeedsChanged(seeds))
        if self.addresses.endpoint != self.core.engine.info.endpoint:
            self._handle(ev.EndpointChanged(self.addresses.endpoint))

    def _remove_overflowed(self) -> None:
        """End memberships of one client that a full queue or a finalizer closed."""
        with self.core.lock:
            if self.core.overflowed:
                client = self.core.overflowed.pop()
                try:
                    if not self.core.remove_batch(client):
                        self.core.overflowed.append(client)
                except Exception:
                    self.core.recover()
                    raise

    def _send(self) -> None:
        sender = self.core.sender
        emptied = sender.drain()
        self._records_sent = sender.drained_records
        for endpoint in emptied:
            self._on_emptied(endpoint)
        while sender.failed:  # the records queued on a failed link are counted as lost
            endpoint, error = sender.failed.pop()
            self.failures.note("send", error)
            self.core.dials.append(ef.Redial(endpoint))

    def _wait(self) -> tuple[float, int]:
        """Poll unless events are left over; return the next deadline and the new event count."""
        core = self.core
        if self.failures.fresh:
            self.failures.fresh = False
            sleep(PAUSE_S)
        with core.lock:
            deadline = core.sleep_until = max(core.engine.next_deadline(), self._tick_at)
            if self._leftover is not None:
                return deadline, 0
            busy = core.busy or core.ran_postponed
            nap = not busy and should_nap(self._records_sent)
            core.sleeping = not busy and not nap
        pause_s = 0.0 if busy else max(0.0, deadline - monotonic())
        try:
            events = self.loop_receiver.poll(min(pause_s, NAP_S) if nap else pause_s)
        finally:
            core.sleeping = False
        core.mid_frame = True
        self._leftover = self._process_events(events)
        return deadline, len(events)

    def _process_for(self, budget_s: float) -> None:
        """Process transport events for `budget_s` seconds; leave the rest to the next iteration."""
        until = monotonic() + budget_s
        for _ in self._leftover or ():
            if monotonic() >= until:
                return
        self._leftover, self.core.mid_frame = None, False

    def _process_frame_now(self, frame: TransportEvent) -> None:
        """Process a whole frame in the event loop. The I/O thread retries and reports failures."""
        assert isinstance(frame, FrameIn)
        for _ in self._frame(frame.data):
            pass

    def _process_events(self, events: list[TransportEvent]) -> Iterator[None]:
        """Process `events` in order, yielding after each event and each slice of a frame."""
        for event in events:
            try:
                if isinstance(event, FrameIn):
                    yield from self._frame(event.data)
                else:
                    self._on_link_event(event)
            except Exception as error:  # noqa: BLE001  (must not affect other peers' events)
                what = "frame" if isinstance(event, FrameIn) else "link"
                self.failures.note(what, error)
            yield

    def _lagging(self, endpoint: str) -> None:
        self._handle(ev.LinkLagging(endpoint))
        line = self.core.sender.line(endpoint)
        if line is None or not line.outbox.lagging:  # drained before the engine was notified
            self._handle(ev.LinkDrained(endpoint))

    def _on_emptied(self, endpoint: str) -> None:
        line = self.core.sender.line(endpoint)
        if line is None:
            return
        if line.outbox.lagging and not line.outbox.queued_bytes:
            line.outbox.lagging = False
            self._handle(ev.LinkDrained(endpoint))
            self.core.ring_due = True
        # Ring only when there is room, or every frame would wake all waiters of the node.
        if line.awaited and self.core.sender.room_at(endpoint) is None:
            line.awaited = False
            self.core.ring_due = True

    def _handle(self, event: ev.Event) -> None:
        core = self.core
        with core.lock:
            try:
                core.engine.handle(event, monotonic())
                core.perform()
            except Exception:
                core.recover()  # before another thread sees the partial update
                raise

    def _on_link_event(self, event: TransportEvent) -> None:
        match event:
            case Connected(endpoint):
                with self.core.lock:
                    self._next_link += 1
                    self.core.sender.connected(endpoint, self._next_link)
                self.dialer.connected(endpoint)
                self._handle(ev.LinkUp(endpoint, self._next_link))
            case Disconnected(endpoint):
                with self.core.lock:
                    self.core.sender.disconnected(endpoint)
                self._handle(ev.LinkDown(endpoint))
            case Refused(endpoint):
                if not self.dialer.next_address(endpoint):
                    self._handle(ev.LinkRefused(endpoint))
            case HandshakeFailed(endpoint, why):
                what = "stranger_refused" if endpoint is None else "handshake_failed"
                about = why if endpoint is None else f"{endpoint}: {why}"
                self.core.notes.append(ef.Noted(what, about, endpoint or ""))
                if endpoint is None:
                    self._rejected("", why.removeprefix("rejected an incoming connection: "))
            case Writable(endpoint):
                with self.core.lock:
                    self.core.sender.writable(endpoint)
            case Failed(error):
                self.failures.note("transport", error)

    def _frame(self, data: bytes) -> Iterator[None]:
        try:
            frame = self.assemblies.take(self.decoder.decode(data))
        except FrameError as error:
            if error.reason in ("cluster", "version"):
                self.core.counters["frames_malformed"] += 1
                self._rejected(advertised_by_stranger(data), str(error))
            else:
                self._limit("frames_malformed", "")
            self.core.counters[f"frames_malformed_{error.reason}"] += 1
            if self.core.counters["frames_malformed"] in LOGGED:
                self._malformed.append(str(error))
            return
        core, size_bytes = self.core, len(data)
        core.counters["frames"] += 1
        if unknown := self.decoder.unknown_records:  # of a newer version
            self.decoder.unknown_records = 0
            core.counters["records_unknown"] += unknown
        with core.lock:
            try:
                if (
                    run := core.engine.receive_in_order(frame, size_bytes, monotonic())
                ) is not None:
                    deliver_run(core, run)
                    return
            except Exception:
                core.recover()
                raise
        for part in slices(frame, core.config.slice_births):
            self._handle(ev.Received(part, size_bytes))
            size_bytes = 0
            yield
        if len(data) > BULK_BYTES:
            collect_new()

    def _rejected(self, endpoint: str, reason: str) -> None:
        with self.core.lock:
            self.core.tallies.add(notices.rejected, endpoint, 1, reason)

    def _count(self, what: str, subject: str) -> None:
        if what in LIMITS:
            self._limit(what, subject)
        else:
            self.core.counters[what] += 1

    def _limit(self, what: str, subject: str) -> None:
        with self.core.lock:
            self.core.counters[what] += 1
            self.core.report_limit(what, subject, 1)

    def leave(self) -> None:
        """Wait for peers to acknowledge all publications, and send each peer a goodbye.

        Every step runs even if an earlier one fails, so that peers still receive the goodbye.
        """
        attempt, flush = self.failures.attempt, FinalFlush(self.core, monotonic())
        attempt("close", self.core.close_clients)
        attempt("close", request_acks, self.core)
        attempt("close", self._wait_for_peers, flush)
        attempt("close", self._say_goodbye)
        attempt("close", flush.give_up)

    def _wait_for_peers(self, flush: FinalFlush) -> None:
        """Keep iterating while any peer makes progress on its unacknowledged publications."""
        while flush.should_wait(monotonic()):
            # Acknowledgements must precede a goodbye, and they need fully processed frames.
            if self._leftover is None and (done := flush.done()):
                self._handle(ev.SayGoodbye(done))
            self.turn()

    def _say_goodbye(self) -> None:
        """Send a goodbye to the remaining peers."""
        self._process_for(GOODBYE_S)  # the leftover events may include a `Writable`
        self.loop_receiver.take_back()
        self._handle(ev.SayGoodbye())
        self.core.send_taken()
        self._send_last()

    def _send_last(self) -> None:
        """Send queued frames for up to `GOODBYE_S`; then the goodbye overtakes any that remain."""
        sender, until = self.core.sender, monotonic() + GOODBYE_S
        while sender.ready and monotonic() < until:
            sender.drain()
            for event in self.core.transport.poll(0.01):
                if isinstance(event, Writable):
                    sender.writable(event.endpoint)
        sender.send_last(sender.encoder.message(Goodbye()))
