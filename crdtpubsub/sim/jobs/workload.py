"""A random workload of jobs and requests, in a scope that is full, sharded or mixed.

It has its own random generator, so that it does not shift the random choices of the main script.
All workers join one channel, with or without a prefetch. Most share a queue group, and one has a
group to itself, in which no key can move. Workers leave, stop and fail, and nodes close in order.
"""

from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Final

from msgspec.structs import replace

from crdtpubsub._protocol.delivery.jobs.job import Ending
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.waits.removal import MemberName, RemovalCall
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub.errors import QueueFullError
from crdtpubsub.sim.jobs.ledger import Call, Ledger
from crdtpubsub.sim.jobs.worker import SimulatedWorker, job_payload
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World

_SCOPE: Final = "tasks"
_CHANNEL: Final = "tasks"
_SHARED: Final = "shared"
_SOLO: Final = "solo"

_WORKERS_MAX: Final = 5
_TIMEOUT_MAX_S: Final = 3.0
_STEP_S: Final = 0.25
_STALL_MAX_S: Final = 3.0  # a credit lapses within 1 s and two round trips, and a new one follows
_WORK_MAX_S: Final = 400.0
_QUIET_S: Final = 2.0
_SEEDS_IN_A_ROW: Final = 6


def has_job_work(seed: int) -> bool:
    """Return whether a simulation with work has this workload too. Half of them do."""
    return seed // _SEEDS_IN_A_ROW % 2 == 1


class JobWork:
    def __init__(self, world: World, seed: int, *, closes_max: int = 2) -> None:
        self.ledger = Ledger(world, _SCOPE)
        self._world = world
        self._rng = rng = Random(f"jobs {seed}")
        self._closes_left = closes_max
        self._sharded_share = rng.choice((0.0, 0.0, 0.5, 1.0))
        # Each of these can hide bugs, so some simulations lack it.
        self._prefetches = rng.choice(((None,), (None,), (0,), (0, 1, 3), (0, 1, None)))
        self._ending_share = rng.choice((0.0, 0.03, 0.1))
        self._key_share = rng.choice((0.0, 0.2, 0.8))
        self._failing_share = rng.choice((0.0, 0.05))
        self._work_times_s = rng.choice(((0.0, 0.01, 0.1), (0.0, 0.01, 0.1, 0.1, 1.0)))

    # ---------------------------------------------------------------- what users do

    def operate(self) -> None:
        """Sometimes perform a random operation on a random node."""
        rng = self._rng
        active = self._active()
        if not active or rng.random() < 0.4:
            return
        process = self.open(rng.choice(active))
        if rng.random() < self._ending_share:
            self._send_several(process)
            rng.choice((self._flush, self._remove, self._close_nodes))(process)
        elif len(self._members()) < 2 or rng.random() < 0.1:
            self._change_workers(process)
        else:
            self._send_several(process)

    def _active(self) -> list[Process]:
        running = self._world.running()
        return [x for x in running if not x.paused and x.closing_since > self._world.now]

    def _members(self) -> list[SimulatedWorker]:
        return [worker for worker in self.ledger.workers if worker.is_member]

    def open(self, process: Process) -> Process:
        if _SCOPE not in process.engine.scopes():
            sharded = self._rng.random() < self._sharded_share
            process.feed(lambda writer: writer.open_scope(_SCOPE, sharded=sharded))
        return process

    def _change_workers(self, process: Process) -> None:
        rng = self._rng
        members = self._members()
        if len(members) < rng.randint(2, _WORKERS_MAX):
            has_had_solo = any(worker.queue.group == _SOLO for worker in self.ledger.workers)
            self._add_worker(process, _SHARED if has_had_solo or rng.random() < 0.7 else _SOLO)
            return
        worker = rng.choice(members)
        if worker.process.paused:
            return
        if rng.random() < 0.5:
            worker.close()
        else:
            worker.stop(rng.choice((Ending.STOPPED, Ending.FAILED)))

    def _add_worker(self, process: Process, group: str) -> None:
        worker = SimulatedWorker(
            process,
            QueueName(_SCOPE, _CHANNEL, group),
            f"worker-{len(self.ledger.workers)}",
            prefetch=self._rng.choice(self._prefetches),
            readers=self._rng.choice((1, 1, 2)),
            max_pending=self._rng.choice((3, 1000, 1000)),
            on_start=self.ledger.on_start,
        )
        self.ledger.workers.append(worker)

    def _send_several(self, process: Process) -> None:
        count = self._rng.choice((1, 1, 2, 6))
        if self._rng.random() < 0.5:
            with process.burst():
                for _ in range(count):
                    self._send_any(process)
        else:
            for _ in range(count):
                self._send_any(process)

    def _send_any(self, process: Process) -> None:
        rng = self._rng
        calls = self.ledger.calls
        fails = rng.choice((1, 1, 2, 3)) if rng.random() < self._failing_share else 0
        payload = job_payload(f"task {len(calls)}", rng.choice(self._work_times_s), fails)
        payload = payload.ljust(rng.choice((0, 0, 0, 300)))
        message = self._with_options(Outgoing(_SCOPE, _CHANNEL, payload))
        call = calls[payload] = Call(process, message, self._world.now)
        timeout_s = rng.choice((0.2, 1.0, _TIMEOUT_MAX_S))
        roll = rng.random()
        self._take_up(process)
        if roll < 0.7:
            (call.receipt,) = process.publish(message, blockers=[] if roll < 0.5 else None)
            return
        with suppress(QueueFullError):
            if roll < 0.85:
                call.ticket = process.confirm(message, timeout_s)
            else:
                call.message = message = replace(message, queue=None)
                call.request = process.request(message, timeout_s, message.excluded)
        if rng.random() < 0.2:
            cancel_after_s = rng.uniform(0.0, timeout_s)
            self._world.later(cancel_after_s, process.feed, lambda _writer: _cancel(call))

    def _take_up(self, process: Process) -> None:
        for group in (_SHARED, _SOLO):
            process.take_up(QueueName(_SCOPE, _CHANNEL, group))

    def _with_options(self, message: Outgoing) -> Outgoing:
        rng = self._rng
        message = replace(
            message,
            headers=rng.choice(({}, {"trace": "1"})),
            max_age_ms=rng.choice((0, 0, 0, 0, 0, 500)),
            queue=rng.choice((None, None, _SHARED)),
        )
        if rng.random() < self._key_share:
            return replace(message, key=rng.choice((b"a", b"b", b"c")))
        if rng.random() < 0.15 and (members := self._members()):
            worker = rng.choice(members)
            return replace(message, exclude=(worker.process.node, worker.client))
        return message

    def _flush(self, process: Process) -> None:
        process.call(process.flush_steps(_TIMEOUT_MAX_S))

    def _remove(self, process: Process) -> None:
        """Remove a worker, or seldom the whole channel."""
        if members := self._members():
            worker = self._rng.choice(members)
            what: str | list[MemberName] = [(worker.process.node, _CHANNEL, worker.client)]
            if self._rng.random() < 0.1:
                what = _CHANNEL
            process.call(RemovalCall(process.dispatcher, _SCOPE, what).steps())

    def _close_nodes(self, process: Process) -> None:
        """Drain or close a node, or several at once, while others publish. Then restart them."""
        if not self._closes_left:
            return
        self._closes_left -= 1
        world = self._world
        rng = self._rng
        others_share = rng.choice((0.0, 0.0, 0.0, 0.3, 1.0))
        closing = [x for x in self._active() if x is process or rng.random() < others_share]
        for leaver in closing:
            world.close_node(leaver.index, self._end_workers(leaver, drains=rng.random() < 0.5))
        while any(leaver.running for leaver in closing):
            if (others := self._active()) and rng.random() < 0.3:
                self._send_any(self.open(rng.choice(others)))
            world.run_for(0.05)
        for leaver in closing:
            if world.slots[leaver.index] is leaver:
                world.restart(leaver.index)
                self.open(world.slots[leaver.index])

    def _end_workers(self, process: Process, *, drains: bool) -> Steps:
        workers = [worker for worker in self.ledger.workers if worker.process is process]
        if drains and workers:
            until = process.clock() + _TIMEOUT_MAX_S
            yield from process.drain_steps(_SCOPE, _TIMEOUT_MAX_S)
            while process.clock() < until and any(x.running or x.unread for x in workers):
                yield process.clock() + _STEP_S
        for worker in workers:
            worker.stop()

    # ---------------------------------------------------------------- when the faults stopped

    def last_round(self) -> None:
        """Let the workers finish, add one to each group, and account for everything."""
        world = self._world
        self._run_until_served()
        for process in self._active():
            self._take_up(self.open(process))
            self._send_several(process)
        self._add_worker(self._rng.choice(self._active()), _SHARED)
        if not any(worker.queue.group == _SOLO for worker in self._members()):
            self._add_worker(self._rng.choice(self._active()), _SOLO)
        world.run_for(_TIMEOUT_MAX_S + 1.0)
        self._run_until_served()
        if not world.network.cuts:
            world.run_until(self._is_empty, within=_WORK_MAX_S, what="all jobs are finished")
            self._check_no_polling()
        self.ledger.check()

    def _is_empty(self) -> bool:
        """A job stays if it excludes the only worker of its group."""
        held = {name for process in self._world.running() for name in self.ledger.held_by(process)}
        for payload, group in held:
            members = {x.member for x in self._members() if x.queue.group == group}
            if members.difference(self.ledger.calls[payload].message.excluded):
                return False
        return True

    def _run_until_served(self) -> None:
        """Run until no reachable worker may take a waiting job. Fail if a free one gets none."""
        world = self._world
        began_at = world.now
        idle_since: dict[tuple[SimulatedWorker, int], float] = {}  # by `_progress`
        while wanted := [*self._wanted_workers()]:
            idle = [(worker, _progress(worker)) for worker in wanted if worker.is_idle()]
            idle_since = {key: idle_since.get(key, world.now) for key in idle}
            for (worker, _), since in idle_since.items():
                if world.now - since > _STALL_MAX_S:
                    free = f"{worker.client} on node {worker.process.index} is free"
                    world.checks.fail(f"a job waits, although {free}")
            if world.now - began_at > _WORK_MAX_S:
                world.checks.fail(f"jobs still wait after {_WORK_MAX_S:g} s")
            world.run_for(_STEP_S)

    def _wanted_workers(self) -> Iterator[SimulatedWorker]:
        """Yield the workers that may take a waiting job without a key from a node in reach."""
        for worker in self._members():
            for owner in self._world.running():
                queue = owner.dispatcher.jobs.table.queues.get(worker.queue)
                lanes = () if queue is None else queue.lanes  # by the members that they exclude
                there = worker.process
                is_in_reach = there is owner or self._world.network.in_touch(owner, there)
                if is_in_reach and any(worker.member not in excluded for excluded in lanes):
                    yield worker

    def _check_no_polling(self) -> None:
        for _ in range(10):
            sent_before = messages_sent(self._world)
            self._world.run_for(_QUIET_S)
            if messages_sent(self._world) == sent_before:
                return
        self._world.checks.fail("nodes keep sending records about jobs")


def _progress(worker: SimulatedWorker) -> int:
    """A loan that its node has finished already uses a worker's credit too, but does not run."""
    owners = worker.process.world.slots
    queues = [owner.dispatcher.jobs.table.queues.get(worker.queue) for owner in owners]
    return len(worker.runs) - sum(queue.waiting for queue in queues if queue is not None)


def messages_sent(world: World) -> int:
    """Count the messages of all kinds that have left a node, including the records about jobs."""
    running = world.running()
    return sum(x.publications.stream(peer.node).sent_max for x in running for peer in running)


def _cancel(call: Call) -> None:
    dispatcher = call.process.dispatcher
    if call.ticket is not None and not call.ticket.ready:
        dispatcher.cancel(call.ticket)
    if call.request is not None and not call.request.ready:
        dispatcher.requests.give_up(call.request)
