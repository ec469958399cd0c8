"""The publisher: lets messages wait for credit, and sends them in order.

Each channel, and each address, has its own *line*. A message that cannot wait passes its line, and
so does one whose caller would otherwise wait for itself:

    A reads "x" and publishes to "y"    the credit of "y" says that its reader waits for "x"
    B reads "y" and publishes to "x"    so A does not wait for that credit, and goes on reading

A caller passes only into a queue that is not much fuller than its own, which holds for at least one
reader of each cycle. Otherwise one queue could get all messages of the cycle.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from itertools import islice
from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.unsent import Unsent
from crdtpubsub._protocol.delivery.jobs.job import size_of
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.pacing.granter import LOOK_S, Granter, Watched
from crdtpubsub._protocol.delivery.pacing.grants import Grant, Grants, charge
from crdtpubsub._protocol.delivery.pacing.reader import Actor, PacedQueue, PacingDriver, QueueId
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.errors import ClosedError, CrdtPubSubError
from crdtpubsub.names import NodeId

FULLER_PERCENT: Final = 12
"""In a cycle, a reader passes into a queue that is up to this much fuller than its own."""

WARN_AFTER_S: Final = 15.0
"""A reader is named once it has slowed this node for so long, with no break of `BREAK_S`."""
BREAK_S: Final = 5.0
SLOWING_MAX: Final = 1024

SEARCH_PAIRS_MAX: Final = 2000
"""One search for cycles compares at most this many readers with waiting tasks, or with one task."""
SEARCH_PAUSE_S: Final = 20e-6
"""The next search waits this long for each comparison, which bounds their CPU share."""

LineKey = tuple[str, str, NodeId | None, str]
"""The scope, the channel, and the node and id of the client if the message is for one."""


class CreditWait(Unsent):
    def __init__(self, lines: Lines, message: Outgoing, actor: Actor, *, sends: bool) -> None:
        super().__init__(message)
        self.actor = actor
        self.sends = sends  # if not, its caller sends the message, and only awaits its turn
        self.blocked = [actor.key]  # and the keys of the readers that were found to await the actor
        self._lines = lines

    def stop_waiting(self) -> None:
        self._lines.release(self, can_wait=False)


class Line:
    def __init__(self, now: float) -> None:
        self.waits = OrderedDict[CreditWait, None]()
        self.moved_at = now

    @property
    def first(self) -> CreditWait:
        return next(iter(self.waits))


class Lines:
    def __init__(
        self,
        engine: Engine,
        clock: Callable[[], float],
        driver: PacingDriver,
        grants: Grants,
        granter: Granter,
        send: Callable[[Outgoing, Blockers | None], Receipt],
    ) -> None:
        """`send` queues a message that has its credit."""
        self.lines: dict[LineKey, Line] = {}
        self._engine = engine
        self._clock = clock
        self._driver = driver
        self._grants = grants
        self._granter = granter
        self._send = send
        self._by_actor: dict[Hashable, CreditWait] = {}
        self._search_at = -inf
        self._search_from = 0  # the index of a line
        self._slowing: dict[QueueId, tuple[float, float]] = {}  # since when, and when last

    def admit(self, message: Outgoing, *, can_wait: bool, sends: bool = True) -> CreditWait | None:
        """Return a message's place in line; or None, and charge it, if it may be sent now."""
        grants = self._grants.of(message)
        key = key_of(message)
        if can_wait and (key in self.lines or any(grant.credit <= 0 for grant in grants)):
            actor = self._driver.current_actor()
            if not self._passes_in_cycle(actor, grants):
                wait = CreditWait(self, message, actor, sends=sends)
                line = self.lines.get(key) or Line(self._clock())
                line.waits[wait] = None
                self.lines[key] = line
                self._by_actor[actor.key] = wait
                self._engine.counters["waited_for_reader"] += 1
                self._engine.set_alarm(self._clock() + LOOK_S)
                return wait
        charge(grants, size_of(message.payload, message.headers))
        return None

    # ---------------------------------------------------------------- cycles

    def _passes_in_cycle(self, actor: Actor, grants: Sequence[Grant]) -> bool:
        """Return whether an actor would wait only for itself, and may go on. Note such a cycle."""
        cycles: list[tuple[Watched, Grant]] = []
        for grant in grants:
            own = self._own_queue_behind(grant, actor)
            if own is not None and self._full_percent(grant) <= own.full_percent + FULLER_PERCENT:
                cycles.append((own, grant))
            elif grant.credit <= 0:
                return False
        for own, grant in cycles:
            own.cycle = own.cycle or (grant.queue_id, *grant.record.waits_for)
        return bool(cycles)

    def _own_queue_behind(self, grant: Grant, actor: Actor) -> Watched | None:
        """Return the actor's own queue, if a grant's queue is that one or waits for it."""
        target = self._local(grant.queue_id)
        if target is not None and _is_read_by(target, actor):
            return None if target.may_have_other_reader(actor, self._clock()) else target
        for watched in filter(None, map(self._local, grant.record.waits_for)):
            if _is_read_by(watched, actor):
                return watched
        return None

    def _local(self, queue_id: QueueId) -> Watched | None:
        node_id, client = queue_id
        return self._granter.by_client.get(client) if node_id == self._engine.me else None

    def _full_percent(self, grant: Grant) -> int:
        watched = self._local(grant.queue_id)
        return grant.record.full_percent if watched is None else watched.full_percent

    def _wait_of(self, queue: PacedQueue) -> CreditWait | None:
        """Return the message for which a queue's reader waits, perhaps in a task that it awaits."""
        if not self.lines or (reader := queue.reader) is None:
            return None
        wait = self._by_actor.get(reader.key)
        return wait if wait is not None and wait.actor.blocks(reader) else None

    def _break_cycles(self, now: float) -> None:
        """Send the messages whose callers wait for themselves."""
        queues = [watched.queue for watched in self._granter.by_client.values()]
        if not (queues and self.lines):
            return
        if now < self._search_at:
            self._engine.set_alarm(self._search_at)
            return
        firsts = self._next_to_search(max(SEARCH_PAIRS_MAX // len(queues), 1))
        self._search_at = now + SEARCH_PAUSE_S * len(queues) * len(firsts)
        for queue in queues:
            wait = self._wait_of(queue) or self._find_wait_of(queue, firsts)
            if wait is not None and self._passes_in_cycle(
                wait.actor, self._grants.of(wait.message)
            ):
                self.release(wait)

    def _next_to_search(self, count: int) -> list[CreditWait]:
        """Return the first messages of some lines. The lines take turns."""
        start = self._search_from if self._search_from < len(self.lines) else 0
        self._search_from = start + count
        return [line.first for line in islice(self.lines.values(), start, start + count)]

    def _find_wait_of(self, queue: PacedQueue, waits: Sequence[CreditWait]) -> CreditWait | None:
        if (reader := queue.reader) is None:
            return None
        for wait in waits:
            if not wait.ready and wait.actor.blocks(reader):
                wait.blocked.append(reader.key)
                self._by_actor[reader.key] = wait
                return wait
        return None

    def blockers_of(self, queue: PacedQueue) -> tuple[QueueId, ...]:
        """Return the queues for which a queue's reader waits, directly or through their readers."""
        if (wait := self._wait_of(queue)) is None:
            return ()
        used_up = [grant for grant in self._grants.of(wait.message) if grant.credit <= 0]
        direct = [grant.queue_id for grant in used_up]
        indirect = [x for grant in used_up for x in grant.record.waits_for]
        return (*direct, *indirect)

    # ---------------------------------------------------------------- sending

    def advance(self, now: float) -> None:
        self._break_cycles(now)
        for line in [*self.lines.values()]:
            self._advance_line(line, now)

    def _advance_line(self, line: Line, now: float) -> None:
        while line.waits:
            wait = line.first
            used_up = [grant for grant in self._grants.of(wait.message) if grant.credit <= 0]
            # The time limit matters if callers that do not wait keep taking all credit.
            if used_up and now < line.moved_at + self._engine.config.resume_s:
                self._note_slowing(used_up[0], wait.message, now)
                return
            line.moved_at = now
            self.release(wait)
            if wait.blockers:  # the rest would only wait for a send buffer, ahead of other channels
                self._engine.set_alarm(now + LOOK_S)
                return
            if not wait.sends:  # callers that are woken together resume in any order
                self._engine.set_alarm(now)
                return

    def release(self, wait: CreditWait, *, can_wait: bool = True) -> None:
        """Take a message out of its line, and send it."""
        key = key_of(wait.message)
        if (line := self.lines.get(key)) is None or wait not in line.waits:
            return
        for blocked in wait.blocked:
            if self._by_actor.get(blocked) is wait:
                del self._by_actor[blocked]
        del line.waits[wait]
        try:
            if not line.waits:
                del self.lines[key]
            self._charge_and_send(wait, can_wait=can_wait)
        except CrdtPubSubError as error:
            wait.error = error
        except BaseException:
            wait.error = ClosedError("interrupted; the message may not have been sent")
            raise
        finally:
            self._driver.wake(wait)

    def _charge_and_send(self, wait: CreditWait, *, can_wait: bool) -> None:
        message = wait.message
        if (state := self._engine.replication.scopes.get(message.scope)) is None:
            raise ClosedError("closed while the message waited; nothing was sent")
        charge(self._grants.of(message), size_of(message.payload, message.headers))
        if wait.sends:
            wait.receipt = self._send(message, wait.blockers if can_wait else None)
        if key_of(message) not in self.lines and not self._grants.by_queue:
            state.router.drop_routes_of([message.channel])  # so that its shortcut applies again

    def release_all(self) -> None:
        for line in [*self.lines.values()]:
            for wait in [*line.waits]:
                self.release(wait)

    def _note_slowing(self, grant: Grant, message: Outgoing, now: float) -> None:
        since, last = self._slowing.get(grant.queue_id, (now, -inf))
        if now > last + BREAK_S:
            since = now
        elif now >= since + WARN_AFTER_S:
            node_id, client = grant.queue_id
            (name,) = self._engine.names_of([node_id])
            what = f"channel {message.channel!r}" if message.channel else "its messages"
            text = f"client {client!r} of {name} has slowed {what} for {WARN_AFTER_S:g} s"
            self._engine.cluster.report("slow_reader", text, subject=f"{node_id}/{client}")
            since = now
        put_bounded(self._slowing, grant.queue_id, (since, now), SLOWING_MAX)


def _is_read_by(watched: Watched, actor: Actor) -> bool:
    return (reader := watched.queue.reader) is not None and actor.blocks(reader)


def key_of(message: Outgoing) -> LineKey:
    return message.scope, message.channel, message.owner, message.client
