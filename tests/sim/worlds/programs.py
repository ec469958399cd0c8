"""Short programs on simulated nodes. They run the waits of the public calls."""

from collections.abc import Callable, Iterator
from functools import partial
from operator import methodcaller
from random import Random
from typing import Final

from msgspec.structs import replace

from crdtpubsub._crdt.token import numbers
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.replication.unknown import Need
from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub._protocol.waits.members import LIST, MemberWait
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World
from tests.sim.worlds.history import Call, History, Subscription

Program = Iterator[float]
"""Yields the seconds to sleep."""

MAIN: Final = "main"
_TENANT: Final = "tenant"
"""Some nodes subscribe in this scope. The others open it only to publish."""
_JOBS: Final = ("jobs-0", "jobs-1", "jobs-2", "both")
_NEWS: Final = ("news", "both")

_POLL_S: Final = 0.004
_FOREVER_S: Final = 600.0
_USERS: Final = 600


class Programs:
    def __init__(self, world: World, rng: Random) -> None:
        self.active = 0
        self._world = world
        self._rng = rng
        self._sharded_share = rng.choice((0.0, 0.5, 1.0, 1.0))
        self._subscriptions: list[Subscription] = []
        self._answered: dict[Process, int] = {}
        self._count = 0
        self.begin_episode()

    def begin_episode(self) -> None:
        """Start a new history, and choose a mix of calls: one kind may hide the bugs of another."""
        rng = self._rng
        self.history = History(self._world, self._world.now)
        self._channels = rng.choice((_JOBS + _NEWS, _JOBS + _NEWS, _JOBS[:-1]))
        self._confirmed_share = rng.choice((0.0, 0.25, 0.25, 1.0))
        self._expiring_share = rng.choice((0.0, 0.4))

    def prepare(self) -> None:
        """Do what has to precede the fault of an episode."""

    def check(self) -> None:
        self.history.check()

    def run(self, process: Process, program: Program) -> None:
        """Run a program, but not while its process is paused."""

        def step() -> None:
            sleep_s = 0.05 if process.paused else next(program, None)
            if sleep_s is None:
                self.active -= 1
            else:
                self._world.later(sleep_s, step)

        self.active += 1
        step()

    def _wait(self, is_done: Callable[[], object], timeout_s: float = _FOREVER_S) -> Program:
        since = self._world.now
        while not is_done() and (waited_s := self._world.now - since) < timeout_s:
            yield max(_POLL_S, waited_s / 20)

    def _await(self, process: Process, steps: Steps) -> Program:
        """Run a waiting operation, and sleep until it has ended, or its process."""
        operation = process.call(steps)
        yield from self._wait(lambda: operation.is_done or not process.running)
        if operation.error is not None:
            raise operation.error

    def _open(self, process: Process, scope: str) -> None:
        sharded = self._rng.random() < self._sharded_share
        process.feed(methodcaller("open_scope", scope, sharded=sharded))

    def _subscribed(self, scope: str, channel: str) -> list[Subscription]:
        found = [x for x in self._subscriptions if (x.scope, x.channel) == (scope, channel)]
        return [x for x in found if x.process.running]

    # ---------------------------------------------------------------- programs

    def start(self, process: Process, may_rely: Callable[[], bool]) -> None:
        """Subscribe and publish on a new node. Its subscriptions count once it `may_rely`."""
        for scope in (MAIN, _TENANT)[: self._rng.randint(1, 2)]:
            self._open(process, scope)
            self.run(process, self._subscribe(process, scope, may_rely))
        for _ in range(self._rng.randint(1, 2)):
            self.run_any(process)

    def run_any(self, process: Process) -> None:
        programs = (self._publish, self._flush, self._flush, self._visit, self._list)
        self.run(process, self._rng.choice(programs)(process))

    def _subscribe(self, process: Process, scope: str, may_rely: Callable[[], bool]) -> Program:
        group = self._rng.choice(("pack", "pack", "ship", ""))
        joins = [(channel, "reader", "") for channel in _NEWS]
        joins += [(channel, group, group) for channel in _JOBS if group]
        for join in joins:
            process.feed(methodcaller("join", scope, *join))
        last = process.engine.member_set(scope).next_seq - 1
        waiting = process.engine.writer(process.clock()).join_acks.request(scope, last)
        process.perform()
        yield from self._wait(lambda: (waiting is None or waiting.done) and may_rely())
        self._subscriptions += [Subscription(process, scope, *join) for join in joins]

    def _publish(self, process: Process, scope: str = MAIN) -> Program:
        for _ in range(self._rng.choice((1, 3, 6))):
            self._call(process, scope)
            if scope == MAIN and self._rng.random() < 0.3:
                yield self._rng.choice((0.001, 0.02, 0.3))

    def _flush(self, process: Process) -> Program:
        yield from self._publish(process)
        yield self._rng.choice((0.0, 0.5))
        history = self.history
        calls, down = [x for x in history.calls.values() if x.process is process], history.hidden()
        backlog = process.dispatcher.backlog(later=False)
        process.dispatcher.request_acks()
        process.perform()
        yield from self._wait(backlog.is_settled, 10.0)
        backlog.close()
        if backlog.is_settled() and not backlog.undelivered() and not history.is_misled(process):
            history.check_flushed(calls, down)

    def _visit(self, process: Process) -> Program:
        """Open a scope, publish, and close it."""
        if _TENANT in process.engine.scopes():
            return
        self._open(process, _TENANT)
        first, routing = len(self.history.calls), process.dispatcher.late_routing
        yield from self._publish(process, _TENANT)
        calls = [*self.history.calls.values()][first:]
        since, discovery = process.clock(), process.engine.cluster.discovery

        def may_close() -> bool:
            is_overdue = process.clock() >= max(since, discovery.stepped_at) + discovery.patience_s
            return is_overdue or not routing.has_unrouted(_TENANT)

        yield from self._wait(may_close)
        for call in calls:
            call.abandoned = self.history.has_fault
        self.history.note_handed_over(process, _TENANT)
        if (cluster := process.engine.cluster).doubts.keeps_log:
            self.history.known_at_close.append({process.node, *cluster.peers})
        process.feed(methodcaller("close_scope", _TENANT))

    def _list(self, process: Process) -> Program:
        if process.engine.sharded_state(MAIN) is None:
            return
        history, members = self.history, self._subscribed(MAIN, "news")
        members = [x for x in members if not (history.has_fault and x.process in history.new)]
        wait = MemberWait(process.dispatcher, LIST, MAIN, "news")
        yield from self._await(process, wait.steps(10.0))
        if process.running and not (wait.blocking or history.is_misled(process)):
            history.check_list(process, members)

    def update_users(self, process: Process) -> Program:
        """Update many members. Tokens must be small again soon, although a peer is dead."""
        if process.engine.sharded_state(MAIN) is not None:
            return
        for meta in (None, b"%f" % self._world.now):
            process.feed(partial(_join_users, meta))

        def is_small() -> bool:
            token = process.engine.seen_tokens.token(MAIN)
            return token is not None and numbers(token.writes) < _USERS

        yield from self._wait(is_small, 20.0)
        if not is_small():
            self._world.checks.fail(f"node {process.index} has had no small token for 20 s")

    def answer(self, probability: float) -> None:
        """Let each node reply to its requests with this probability."""
        for process in self._world.running():
            if not process.paused and self._rng.random() < probability:
                for caller, row in process.asked[self._answered.get(process, 0) :]:
                    process.reply(caller, row, b"done")
                self._answered[process] = len(process.asked)

    # ---------------------------------------------------------------- messages

    def ask(self, process: Process) -> None:
        """Send a request or a confirmed message to another node, with a timeout of minutes."""
        if members := [x for x in self._subscribed(MAIN, "news") if x.process is not process]:
            call = self._record(process, MAIN, "", self._rng.choice(members))
            send = self._rng.choice((process.request, process.confirm))
            call.result = send(call.message, _FOREVER_S)

    def _call(self, process: Process, scope: str) -> None:
        rng, readers = self._rng, self._subscribed(scope, "news")
        channel = rng.choice(self._channels)
        to = rng.choice(readers) if readers and rng.random() < 0.2 else None
        call = self._record(process, scope, "" if to else channel, to)
        if rng.random() < self._expiring_share:
            call.message = replace(call.message, max_age_ms=500)
        is_known = not process.engine.unknown(scope, channel, Need.GROUPS).awaited_or_overdue
        if rng.random() < self._confirmed_share and is_known:
            # A message that is still unsent at its timeout is refused, and leaves a gap.
            short_s = 0.3 + 10 * self._world.network.weather.delay_s
            confirm_s = call.message.max_age_ms / 1000 or rng.choice((short_s, short_s, _FOREVER_S))
            call.result = process.confirm(call.message, confirm_s)
        else:
            (call.result,) = process.publish(call.message)
        queues = process.dispatcher.jobs.table.queues_of(scope, call.message.channel)
        call.waited_in = frozenset([x.name.group for x in queues if x.waiting])

    def _record(self, process: Process, scope: str, channel: str, to: Subscription | None) -> Call:
        self._count += 1
        message = Outgoing(scope, channel, b"message %d" % self._count)
        if to is not None:
            message = replace(message, owner=to.process.node, client=to.client)
        audience = [to] if to else self._subscribed(scope, channel)
        down, losses = self.history.hidden(), len(process.losses)
        call = Call(process, message, self._world.now, audience, down, losses)
        self.history.calls[message.payload] = call
        return call


def _join_users(meta: bytes | None, writer: LocalWriter) -> None:
    for number in range(_USERS):
        writer.join(MAIN, "online", f"user-{number}", "", meta)
