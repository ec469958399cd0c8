"""A random workload for workers with a prefetch, in a scope that is full, sharded or mixed.

It has its own random generator, so that it does not shift the random choices of the main script.
All workers join one channel. Most share a queue group, and a few have a group to themselves.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from random import Random
from typing import Final

from msgspec.structs import replace

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.waits.departure import jobs_routed
from crdtpubsub._protocol.waits.removal import MemberName, RemovalCall
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub.errors import QueueFullError
from crdtpubsub.sim.prefetch.ledger import SOLO, Call, HandOver, Ledger, waiting_jobs
from crdtpubsub.sim.prefetch.progress import check_handed_over, check_no_polling, run_until_served
from crdtpubsub.sim.prefetch.worker import SimulatedWorker, job_payload
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World

_SCOPE: Final = "tasks"
_CHANNEL: Final = "tasks"
_SHARED: Final = "shared"

_WORKERS_MAX: Final = 5
_CLOSES_MAX: Final = 2  # each restarts a node
_TIMEOUT_MAX_S: Final = 3.0
_LAST_TIMEOUT_S: Final = 8.0  # long enough that no timeout hides a stall
_SEEDS_IN_A_ROW: Final = 6


def has_prefetch(seed: int) -> bool:
    """Return whether a simulation with work has this workload too. Half of them do."""
    return seed // _SEEDS_IN_A_ROW % 2 == 1


class PrefetchWork:
    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = rng = Random(f"prefetch {seed}")
        self._ledger = Ledger(world, _CHANNEL)
        self._closes = 0
        self._may_hide_worker = rng.random() < 0.4
        self._sharded_share = rng.choice((0.0, 0.0, 0.5, 1.0))
        # Each of these can hide bugs, so some simulations lack it: a worker without a prefetch
        # takes all jobs, and a hand-over ends a stall.
        self._prefetches = rng.choice(((0,), (0, 1, 3), (0, 1, 3), (0, 0, 1, None)))
        self._hand_over_share = rng.choice((0.0, 0.03, 0.1))
        self._work_times_s = rng.choice(((0.0, 0.01, 0.1), (0.0, 0.01, 0.1, 0.1, 1.0)))

    # ---------------------------------------------------------------- what users do

    def operate(self) -> None:
        """Sometimes perform a random operation on a random node."""
        rng = self._rng
        active = self._active()
        if not active or rng.random() < 0.4:
            return
        process = self._open(rng.choice(active))
        if rng.random() < self._hand_over_share:
            self._send_several(process)
            hand_overs = (self._flush, self._flush, self._remove, self._remove, self._end_node)
            rng.choice(hand_overs)(process)
        elif len(self._members()) < 2 or rng.random() < 0.1:
            self._change_workers(process)
        elif self._may_hide_worker and rng.random() < 0.03:
            self._pause_until_hidden(rng.choice(self._members()).process)
        else:
            self._send_several(process)

    def _pause_until_hidden(self, process: Process) -> None:
        """Keep working while the node of a worker is paused for longer than most faults last."""
        world = self._world
        self._may_hide_worker = False
        if process.paused:
            return
        world.pause(process.index)
        for _ in range(28):  # 7 s
            world.run_for(0.25)
            self.operate()
        world.resume(process.index)

    def _active(self) -> list[Process]:
        return [process for process in self._world.running() if not process.paused]

    def _members(self) -> list[SimulatedWorker]:
        return [worker for worker in self._ledger.workers if worker.is_member]

    def _open(self, process: Process) -> Process:
        if _SCOPE not in process.engine.scopes():
            sharded = self._rng.random() < self._sharded_share
            process.feed(lambda writer: writer.open_scope(_SCOPE, sharded=sharded))
        return process

    def _change_workers(self, process: Process) -> None:
        rng = self._rng
        members = self._members()
        if len(members) >= rng.randint(2, _WORKERS_MAX):
            worker = rng.choice(members)
            if not worker.process.paused:
                worker.close()
            return
        number = len(self._ledger.workers)
        has_solo = any(worker.group != _SHARED for worker in members)
        worker = SimulatedWorker(
            process,
            _SCOPE,
            _CHANNEL,
            f"worker-{number}",
            group=_SHARED if has_solo or rng.random() < 0.7 else f"{SOLO}-{number}",
            prefetch=rng.choice(self._prefetches),
            readers=rng.choice((1, 1, 2)),
        )
        self._ledger.workers.append(worker)

    def _send_several(self, process: Process) -> None:
        count = self._rng.choice((1, 1, 2, 6))
        if self._rng.random() < 0.5:
            with process.burst():
                for _ in range(count):
                    self._send_any(process)
        else:
            for _ in range(count):
                self._send_any(process)

    def _new_call(self, process: Process, work_s: float, size_bytes: int = 0) -> Call:
        calls = self._ledger.calls
        payload = job_payload(f"task {len(calls)}", work_s).ljust(size_bytes)
        message = Outgoing(_SCOPE, _CHANNEL, payload)
        learning = process.engine.route(_SCOPE, _CHANNEL).learning
        calls[payload] = Call(process, message, self._world.now, learning)
        return calls[payload]

    def _send_any(self, process: Process) -> None:
        rng = self._rng
        call = self._new_call(process, rng.choice(self._work_times_s), rng.choice((0, 0, 0, 300)))
        call.message = message = self._with_options(call.message)
        timeout_s = rng.choice((0.2, 1.0, _TIMEOUT_MAX_S))
        roll = rng.random()
        if roll < 0.6:
            blockers = call.blockers if roll < 0.4 else None  # None: the caller cannot wait
            (call.receipt,) = process.publish(message, blockers=blockers)
            return
        with suppress(QueueFullError):
            if roll < 0.8:
                call.ticket = process.confirm(message, timeout_s)
            else:
                call.request = process.request(message, timeout_s, message.excluded)
        if rng.random() < 0.2:
            cancel_after_s = rng.uniform(0.0, timeout_s)
            self._world.later(cancel_after_s, process.feed, lambda _writer: _cancel(call))

    def _with_options(self, message: Outgoing) -> Outgoing:
        rng = self._rng
        message = replace(
            message,
            headers=rng.choice(({}, {"trace": "1"})),
            max_age_ms=rng.choice((0, 0, 0, 0, 500)),
        )
        roll = rng.random()
        if roll < 0.05:
            return replace(message, key=rng.randbytes(1))
        if roll < 0.2 and (members := self._members()):
            worker = rng.choice(members)
            return replace(message, exclude=(worker.process.node, worker.client))
        return message

    # ---------------------------------------------------------------- hand-overs

    def _handing_over(self, process: Process, steps: Steps, *, later: bool = True) -> Steps:
        """Record the time of these steps. With `later`, they also cover the jobs meanwhile."""
        hand_over = HandOver(process, self._world.now, waiting_jobs(process))
        if not later:
            hand_over.covers_until = self._world.now
        self._ledger.hand_overs.append(hand_over)
        yield from steps
        hand_over.ended_at = self._world.now

    def _flush(self, process: Process) -> None:
        process.call(self._handing_over(process, process.flush_steps(_TIMEOUT_MAX_S), later=False))

    def _remove(self, process: Process) -> None:
        """Remove a worker, or seldom the whole channel."""
        if members := self._members():
            worker = self._rng.choice(members)
            what: str | list[MemberName] = [(worker.process.node, _CHANNEL, worker.client)]
            if self._rng.random() < 0.1:
                what = _CHANNEL
            removal = RemovalCall(process.dispatcher, _SCOPE, what)
            process.call(self._handing_over(process, removal.steps()))

    def _end_node(self, process: Process) -> None:
        """Drain or close a node while others publish, and start it again."""
        if self._closes == _CLOSES_MAX:
            return
        self._closes += 1
        world = self._world
        steps = self._close_steps(process, drains=self._rng.random() < 0.5)
        closing = process.call(self._handing_over(process, steps))
        while process.running and not closing.is_done:
            others = [x for x in self._active() if x is not process]
            if others and self._rng.random() < 0.3:
                self._send_any(self._open(self._rng.choice(others)))
            world.run_for(0.05)
        if process.running:
            process.abandon_jobs()
            world.goodbye(process.index)
            world.restart(process.index)

    def _close_steps(self, process: Process, *, drains: bool) -> Steps:
        """The steps of `Node.drain` and `Node.close` that concern jobs."""
        flush = process.flush_steps(2 * _TIMEOUT_MAX_S, later=True)
        if drains:
            yield next(flush, process.clock())  # it hands over before the workers leave
            yield from jobs_routed(process.dispatcher, process.clock() + _TIMEOUT_MAX_S)
            yield from process.drain_steps(_SCOPE, _TIMEOUT_MAX_S)
            yield from flush
            flush = process.flush_steps(_TIMEOUT_MAX_S, later=True)
        for worker in self._ledger.workers:
            if worker.process is process:
                worker.close()
        yield from flush

    # ---------------------------------------------------------------- when the faults stopped

    def last_round(self) -> None:
        """Let the workers finish, publish on each node once more, and check all results."""
        world = self._world
        workers = self._ledger.workers
        run_until_served(world, workers)
        for process in self._active():
            self._publish(process, (0.5, 0.0, 0.0))
            self._call_and_wait(process)
        calls_end_at = world.now + _LAST_TIMEOUT_S
        world.run_for(_TIMEOUT_MAX_S)  # busy workers return them
        run_until_served(world, workers)
        self._check_flush(self._rng.choice(self._active()))
        world.run_until(
            lambda: all(worker.is_idle for worker in workers if worker.process.running),
            within=300.0,
            what="the workers finish",
        )
        world.run_for(max(calls_end_at + 1.0 - world.now, 0.0))
        check_no_polling(world)
        self._ledger.check()

    def _publish(self, process: Process, work_times_s: Iterable[float]) -> None:
        for work_s in work_times_s:
            call = self._new_call(self._open(process), work_s)
            (call.receipt,) = process.publish(call.message)

    def _call_and_wait(self, process: Process) -> None:
        call = self._new_call(process, 0.0)
        with suppress(QueueFullError):
            if self._rng.random() < 0.5:
                call.ticket = process.confirm(call.message, _LAST_TIMEOUT_S)
            else:
                call.request = process.request(call.message, _LAST_TIMEOUT_S)

    def _check_flush(self, process: Process) -> None:
        """Flush more jobs than the workers can begin meanwhile."""
        self._publish(process, [_TIMEOUT_MAX_S] * 6)
        self._flush(process)
        self._world.run_for(_TIMEOUT_MAX_S - 0.1)
        check_handed_over(self._world, self._ledger.workers, process)


def _cancel(call: Call) -> None:
    dispatcher = call.process.dispatcher
    if call.ticket is not None and not call.ticket.ready:
        dispatcher.cancel(call.ticket)
    if call.request is not None and not call.request.ready:
        dispatcher.requests.give_up(call.request)
