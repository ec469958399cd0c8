"""The I/O thread at work: what happens on the transport becomes events, outboxes become frames."""

from __future__ import annotations

from collections.abc import Iterator
from time import monotonic

from crdtpubsub import fast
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
from crdtpubsub.runtime.fast.receive import LoopReceiver
from crdtpubsub.runtime.flush import Flush, request_acks
from crdtpubsub.runtime.limits import LIMITS
from crdtpubsub.runtime.reports import LOGGED, log
from crdtpubsub.transport.base import (
    Connected,
    Disconnected,
    Failed,
    FrameIn,
    HandshakeFailed,
    Happening,
    Refused,
    Writable,
)
from crdtpubsub.wire.codec import Assemblies, Decoder, FrameError, advertised_by_stranger
from crdtpubsub.wire.messages import Goodbye

__all__ = ["GOODBYE_S", "IOThread"]

GOODBYE_S = 0.25
"""How long a closing node lets its last frames leave."""

NAP_S = 0.001
TURN_S = 0.001
"""After so long it looks after all else, and then goes on with what came: answers to probes wait
for that."""
BULK_BYTES = 4096
"""Longer frames that are no publications bring members by the hundred."""
STREAM_RECORDS = 1
"""More records than this in one turn: callers write faster than one wake-up at a time."""
TICK_AGAIN_MAX_S = 1.0
"""What is due by the clock is tried again after `PAUSE_S` if it fails, then after twice as long
each time, up to this."""
POLLS_FAILED_MAX = 10
"""So many failures to poll in a row are no accident: the sockets are gone, and the node ends."""


class IOThread:
    """One turn after the other, in a thread of its own."""

    def __init__(self, core: Core, decoder: Decoder, place: Addresses) -> None:
        self.core = core
        self.place = place
        self.dialler = Dialer(core)
        self.decoder = decoder
        engine = core.engine
        self.assemblies = Assemblies(
            engine.me,
            decoder,
            core.config.assemblies_bytes_max,
            held=engine.listed,
            count=self._count,
        )
        self.lead = LoopReceiver(core, self._deal_at_once)
        self.failures = Failures(core)
        self._polls_failed = 0  # in a row
        self._tick_at = self._tick_again_s = 0.0  # not before; and how long that was put off
        self._next_link = 0
        self._streaming = False
        self._malformed: list[str] = []  # to be logged, by this thread
        self._rest: Iterator[None] | None = None  # of what came, left by the last turn

    def turn(self) -> None:
        """Wait for something to happen, and deal with it. What fails is passed over: `Failures`."""
        core, attempt = self.core, self.failures.attempt
        try:
            deadline, happened = self._wait()
        except Exception as error:  # noqa: BLE001  (see there)
            self._poll_failed(error)
            return
        self._polls_failed = 0
        self._work(TURN_S)
        if core.engine.owes_answers:  # first: whom this wakes may keep this thread waiting
            attempt("answers", core.answer)
            attempt("send", self._send)
        woke = bool(core.to_wake or (core.pulse and core.bell))
        if woke:  # first: who waits for what came goes on meanwhile
            attempt("wake", core.run_deferred, wake=False)
        now = monotonic()
        attempt("lead", self.lead.look, now, happened=happened, woke=woke)
        # While there is a rest, answers that came in time may be in it: nobody is judged before.
        due = self._rest is None and now >= deadline
        if due:
            self._tick(now)
        if due or self.place.news:
            attempt("seeds", self._look_for_seeds, now)
        while core.sender.lagging:
            attempt("lagging", self._lagging, core.sender.lagging.pop())
        if core.fan_out.messages:
            attempt("fan_out", core.fan_out.look)
        if core.overflowed:  # one a turn: some have thousands of memberships
            attempt("overflowed", self._remove_overflowed)
        if due or self.dialler.news:
            attempt("names", self.dialler.look, now)
        while core.dials:
            attempt("dial", self.dialler.do, core.dials.pop(0))
        if core.performer.taken:
            attempt("taken", core.send_taken)
        self._streaming = False
        if core.sender.ready:
            attempt("send", self._send)
        core.caught_up = False
        if core.to_wake or core.pulse:
            attempt("wake", core.run_deferred, wake=False)
        if core.notes:
            attempt("notes", core.report_notes)
        while self._malformed:
            log.warning("%s: dropped a frame: %s", core.name, self._malformed.pop(0))
        attempt("notices", core.reporter.report_due, now, core.transport.stats)
        if self.failures.fresh:
            self.failures.report()

    def _poll_failed(self, error: Exception) -> None:
        """Try again a little later, but not for ever."""
        self._polls_failed += 1
        if self._polls_failed > POLLS_FAILED_MAX:
            raise error
        self.failures.note("poll", error)
        self.failures.report()
        sleep(PAUSE_S * self._polls_failed)

    def _tick(self, now: float) -> None:
        """Do what is due by the clock. The engine goes on asking for it until it went well."""
        if self.failures.attempt("tick", self._handle, ev.Tick()):
            self._tick_again_s = 0.0
        else:
            self._tick_again_s = min(max(PAUSE_S, 2 * self._tick_again_s), TICK_AGAIN_MAX_S)
            self._tick_at = now + self._tick_again_s
        self.failures.attempt("assemblies", self.assemblies.sweep)

    def _look_for_seeds(self, now: float) -> None:
        if (seeds := self.place.look(self.core, now)) is not None:
            self._handle(ev.SeedsChanged(seeds))
        if self.place.endpoint != self.core.engine.info.endpoint:
            self._handle(ev.EndpointChanged(self.place.endpoint))

    def _remove_overflowed(self) -> None:
        """End memberships of one client that a full queue or a finalizer closed."""
        with self.core.lock:
            if self.core.overflowed:
                client = self.core.overflowed.pop()
                try:
                    if not self.core.remove_some(client):
                        self.core.overflowed.append(client)
                except Exception:
                    self.core.recover()
                    raise

    def _send(self) -> None:
        sender = self.core.sender
        emptied = sender.drain()
        self._streaming = sender.drained_records > STREAM_RECORDS
        for endpoint in emptied:
            self._emptied(endpoint)
        while sender.failed:  # what was queued there is lost and counted with the link
            endpoint, error = sender.failed.pop()
            self.failures.note("send", error)
            self.core.dials.append(ef.Redial(endpoint))

    def _wait(self) -> tuple[float, int]:
        """Unless something is left to do; until when at most, and how much happened."""
        core = self.core
        if self.failures.fresh:
            self.failures.fresh = False
            sleep(PAUSE_S)
        with core.lock:
            deadline = core.sleep_until = max(core.engine.next_deadline(), self._tick_at)
            if self._rest is not None:
                return deadline, 0
            busy = core.busy or core.caught_up
            # Callers wake a sleeping thread. While they come in a stream, a nap nobody cuts
            # short gathers a batch: a wake-up a message is what would limit them otherwise.
            nap = fast.enabled and not busy and self._streaming
            core.sleeping = not busy and not nap
        pause_s = 0.0 if busy else max(0.0, deadline - monotonic())
        try:
            happened = self.lead.poll(min(pause_s, NAP_S) if nap else pause_s)
        finally:
            core.sleeping = False
        core.partly = True
        self._rest = self._deal(happened)
        return deadline, len(happened)

    def _work(self, for_s: float) -> None:
        """Deal with what happened; when so much time is over, leave the rest to the next turn."""
        until = monotonic() + for_s
        for _ in self._rest or ():
            if monotonic() >= until:
                return
        self._rest, self.core.partly = None, False

    def _deal_at_once(self, frame: Happening) -> None:
        """For the event loop. What fails there the I/O thread tries again, and reports."""
        assert isinstance(frame, FrameIn)
        for _ in self._frame(frame.data):
            pass

    def _deal(self, happened: list[Happening]) -> Iterator[None]:
        """With one after the other, and with much in one frame in slices."""
        for happening in happened:
            try:
                if isinstance(happening, FrameIn):
                    yield from self._frame(happening.data)
                else:
                    self._happened(happening)
            except Exception as error:  # noqa: BLE001  (the others came from others)
                what = "frame" if isinstance(happening, FrameIn) else "link"
                self.failures.note(what, error)
            yield

    def _lagging(self, endpoint: str) -> None:
        self._handle(ev.LinkLagging(endpoint))
        line = self.core.sender.line(endpoint)
        if line is None or not line.outbox.lagging:  # it drained before anybody heard of it
            self._handle(ev.LinkDrained(endpoint))

    def _emptied(self, endpoint: str) -> None:
        line = self.core.sender.line(endpoint)
        if line is None:
            return
        if line.outbox.lagging and not line.outbox.queued_bytes:
            line.outbox.lagging = False
            self._handle(ev.LinkDrained(endpoint))
            self.core.pulse = True
        # Only when there is room, or who waits for news would be bothered by every frame.
        if line.awaited and self.core.sender.room_at(endpoint) is None:
            line.awaited = False
            self.core.pulse = True

    def _handle(self, event: ev.Event) -> None:
        core = self.core
        with core.lock:
            try:
                core.engine.handle(event, monotonic())
                core.perform()
            except Exception:
                core.recover()  # before anybody else sees what is half done
                raise

    def _happened(self, happening: Happening) -> None:
        match happening:
            case Connected(endpoint):
                with self.core.lock:
                    self._next_link += 1
                    self.core.sender.connected(endpoint, self._next_link)
                self.dialler.connected(endpoint)
                self._handle(ev.LinkUp(endpoint, self._next_link))
            case Disconnected(endpoint):
                with self.core.lock:
                    self.core.sender.disconnected(endpoint)
                self._handle(ev.LinkDown(endpoint))
            case Refused(endpoint):
                if not self.dialler.next_address(endpoint):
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

    def _count(self, what: str, whom: str) -> None:
        if what in LIMITS:
            self._limit(what, whom)
        else:
            self.core.counters[what] += 1

    def _limit(self, what: str, whom: str) -> None:
        with self.core.lock:
            self.core.counters[what] += 1
            self.core.limit(what, whom, 1)

    def leave(self) -> None:
        """Wait until peers have taken what was published, and say goodbye to each that has.

        A step that fails costs no other: peers shall hear the goodbye.
        """
        attempt, flush = self.failures.attempt, Flush(self.core, monotonic())
        attempt("close", self.core.close_clients)
        attempt("close", request_acks, self.core)
        attempt("close", self._wait_for_peers, flush)
        attempt("close", self._say_goodbye)
        attempt("close", flush.give_up)

    def _wait_for_peers(self, flush: Flush) -> None:
        """Go on as long as one of them takes what was published to it."""
        while flush.goes_on(monotonic()):
            # Before a goodbye, a peer hears what was taken of its frames: when all of them is.
            if self._rest is None and (done := flush.done()):
                self._handle(ev.SayGoodbye(done))
            self.turn()

    def _say_goodbye(self) -> None:
        """Tell the peers that are left."""
        self._work(GOODBYE_S)  # that a link has room again may be among the rest
        self.lead.take_back()
        self._handle(ev.SayGoodbye())
        self.core.send_taken()
        self._send_last()

    def _send_last(self) -> None:
        """Let what is queued leave, for a moment; where it cannot, the goodbye goes before it."""
        sender, until = self.core.sender, monotonic() + GOODBYE_S
        while sender.ready and monotonic() < until:
            sender.drain()
            for happening in self.core.transport.poll(0.01):
                if isinstance(happening, Writable):
                    sender.writable(happening.endpoint)
        sender.send_last(sender.encoder.message(Goodbye()))
