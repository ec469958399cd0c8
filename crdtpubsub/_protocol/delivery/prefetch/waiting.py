"""The publisher's side of prefetch: keeps the jobs that wait, and demands places for them.

The rule: the first job of a pool goes to the first worker that offers a place. A job is passed only
while no worker is listed that could take it.

A pool exists from its first job for as long as it has jobs, or a worker with a prefetch. Meanwhile
each new job goes through it, so none is sent to a worker that is paused or dead. To save messages,
a job first causes a demand at one node, in turn. All nodes are asked once that node is busy, or
late.

The methods only note what has happened. `advance` then does the work, so that no step runs inside
another.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from math import ceil, inf
from typing import Final

from crdtpubsub._protocol.delivery.buffers.entry import Rank, next_serial, stand_in
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.buffers.streams import Stream
from crdtpubsub._protocol.delivery.driver import Driver
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.prefetch.forwarder import Forwarder
from crdtpubsub._protocol.delivery.prefetch.hand_over import HandOvers
from crdtpubsub._protocol.delivery.prefetch.offers import Offers
from crdtpubsub._protocol.delivery.prefetch.pool import Pool, WaitingJob
from crdtpubsub._protocol.delivery.prefetch.signals import (
    NO_OFFER,
    Demand,
    Offer,
    PoolName,
    send_signal,
)
from crdtpubsub._protocol.engine.effects import Changed, Report
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import NO_GROUP, GroupMember
from crdtpubsub._protocol.engine.messaging.routes import Router
from crdtpubsub._protocol.trips import ANSWER_TRIPS
from crdtpubsub.names import NodeId

ASK_ALL_S: Final = 0.02
"""How long the first nodes may take to offer a place, besides `ANSWER_TRIPS`."""

REPEAT_AFTER_S: Final = 0.25
"""Signals are repeated this long after a loss. A buffer that is still full drops them again."""

SCAN_PAUSE_S: Final = 5e-6
"""A check of the deadlines visits all jobs of a pool, so the next waits this long for each."""

FOLLOW_EVERY_S: Final = 20.0
"""How often the waiting jobs renew the member list of a sharded channel, which lasts a minute."""

IDLE_POOLS_MAX: Final = 4096
"""Beyond this many pools without jobs, the oldest is deleted. Its next job creates it again."""


class WaitingJobs:
    """All methods require the lock."""

    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        offers: Offers,
        driver: Driver,
        push_changes: Callable[[str], object],
    ) -> None:
        """`push_changes` queues a scope's membership changes, which no job may overtake."""
        self.pools: dict[tuple[str, str], dict[str, Pool]] = {}  # by scope and channel; by group
        self.has_work = False  # `advance` is due
        self._engine = engine
        self._scopes = engine.replication.scopes
        self._sender = sender
        self.offers = offers
        self._driver = driver
        self._push_changes = push_changes
        self._forwarder = Forwarder(
            engine,
            sender,
            offers,
            driver,
            put_back=self.put_back,
            on_busy=self.on_busy,
        )
        self._hand_overs = HandOvers(engine, sender, self._forwarder)
        self._timers: dict[Pool, float] = {}  # the pools with jobs, and when each is checked next
        self._idle: dict[Pool, None] = {}  # the others, the oldest first
        self._to_review: dict[Pool, None] = {}
        self._to_hand_over: set[Pool] = set()
        self._ask_again_at: dict[NodeId, float] = {}  # the nodes that may have missed signals
        self._new_offers: deque[tuple[NodeId, Offer]] = deque()
        self._early_offers: dict[tuple[NodeId, PoolName, str], Offer] = {}  # see `_is_early`
        self._is_advancing = False
        offers.on_own_offer = lambda offer: self.on_offer(engine.me, offer)

    def _find(self, name: PoolName) -> Pool | None:
        of_channel = self.pools.get((name.scope, name.channel))
        return None if of_channel is None else of_channel.get(name.group)

    def _workers(self, name: PoolName) -> tuple[GroupMember, ...]:
        state = self._scopes.get(name.scope)
        return () if state is None else state.router.workers(name.channel, name.group)

    def _linked_nodes(self, pool: Pool) -> list[NodeId]:
        """Return the peers that have workers of a pool, and a link."""
        owners = dict.fromkeys([owner for _, owner in self._workers(pool.name)])
        return [owner for owner in owners if self._sender.link_of(owner) is not None]

    def _review_soon(self, pool: Pool) -> None:
        self._to_review[pool] = None
        self.has_work = True

    # ---------------------------------------------------------------- jobs

    def must_wait(self, scope: str, channel: str, group: str) -> bool:
        """Return whether the jobs of a group wait for offers, except those with a key."""
        if self.pools and self.has_pool(scope, channel, group):
            return True
        return self._scopes[scope].router.has_prefetch(channel, group)

    def first_worker(
        self, message: Outgoing, group: str, excluded: Collection[GroupMember]
    ) -> GroupMember | None:
        """If a new job has to wait for an offer, return a worker that may take it; else None."""
        if message.key is not None or not self.must_wait(message.scope, message.channel, group):
            return None
        name = PoolName(message.scope, message.channel, group)
        pool = self._find(name)
        if pool is not None and pool.jobs and group != NO_GROUP:
            # This includes hidden workers. A job that is held for one would overtake the others.
            router = self._scopes[message.scope].router
            return next(router.eligible_members(message.channel, group, None, excluded), None)
        return next((x for x in self._workers(name) if x not in excluded), None)

    def next_rank(self) -> Rank:
        return self._sender.clock(), next_serial(), 0

    def add(self, job: WaitingJob) -> bool:
        """Keep a new job; if its pool is full, report that and return False."""
        pool = self._find(job.pool) or self._create(job.pool)
        if not pool.has_room(job, self._sender.outbox_bytes_max):
            self._engine.counters["publications_refused"] += 1
            self._driver.report(Report("refused_busy", pool.last_node))
            self._driver.report(Report("waiting_jobs_full", _describe(pool.name)))
            return False
        self.put_back(job)
        return True

    def has_pool(self, scope: str, channel: str, group: str) -> bool:
        return self._find(PoolName(scope, channel, group)) is not None

    def put_back(self, job: WaitingJob) -> None:
        """Keep a job that was accepted earlier, whatever the limit."""
        pool = self._find(job.pool) or self._create(job.pool)
        self._idle.pop(pool, None)
        self._timers.setdefault(pool, inf)
        self._review_soon(pool)
        pool.add(job)

    def on_busy(self, name: PoolName, member: GroupMember) -> None:
        """Note a refusal. Its node refuses all jobs of the pool until it gets a demand."""
        pool = self._find(name) or self._create(name)
        _, owner = member
        pool.on_worker_seen(member)
        pool.repeat_demand(owner)
        pool.ask_all_by(-inf)
        self._review_soon(pool)

    def _create(self, name: PoolName) -> Pool:
        owners = [owner for _, owner in self._workers(name)]
        pool = Pool(name, self._sender.budget, owners[0] if owners else self._engine.me)
        self._set_shortcut_anew(name)
        self.pools.setdefault((name.scope, name.channel), {})[name.group] = pool
        self._review_soon(pool)
        self._sender.seal()  # the jobs in the open batch are older than all that will wait
        return pool

    def _delete(self, pool: Pool) -> None:
        scope, channel, group = pool.name
        self._idle.pop(pool, None)
        self._to_review.pop(pool, None)
        del self.pools[scope, channel][group]
        if not self.pools[scope, channel]:
            del self.pools[scope, channel]
        self._set_shortcut_anew(pool.name)

    def _set_shortcut_anew(self, name: PoolName) -> None:
        """Drop the cached `Target`, by which jobs bypass the dispatcher unless a pool exists."""
        if (state := self._scopes.get(name.scope)) is not None:
            state.router.drop_routes_of([name.channel])

    def withdraw(self, job: WaitingJob) -> None:
        """End the wait of a caller that was cancelled."""
        if (pool := self._find(job.pool)) is not None and job in pool.jobs:
            pool.remove(job)
            self._review_soon(pool)
            self._expire(pool, [job])
            self.advance()

    def count_by_node(self, until: float) -> Counter[NodeId]:
        """Count the jobs for a flush, under the node of a worker; without one, under this node."""
        counts = Counter[NodeId]()
        for pool in self._timers:
            if pool.name.group and (count := sum([job.since <= until for job in pool.jobs])):
                owners = self._linked_nodes(pool) or [x for _, x in self._workers(pool.name)]
                counts[owners[0] if owners else self._engine.me] += count
        return counts

    def possible_takers(self) -> set[NodeId]:
        """Return the linked peers whose workers could get a waiting job."""
        return {node_id for pool in self._timers for node_id in self._linked_nodes(pool)}

    def count(self) -> int:
        return sum([len(pool.jobs) for pool in self._timers])

    # ---------------------------------------------------------------- events

    def on_offer(self, node_id: NodeId, offer: Offer) -> None:
        self._new_offers.append((node_id, offer))
        self.has_work = True

    def on_place_freed(self, client: str) -> None:
        self.offers.offer_places(client)
        self.advance()

    def on_acknowledged(self) -> None:
        while self._early_offers:
            (node_id, _, _), offer = self._early_offers.popitem()
            self.on_offer(node_id, offer)

    def on_changed(self, change: Changed) -> None:
        """Ask the owner anew, because it forgets a demand while it has no worker."""
        if change.whole:
            keys = [(scope, channel) for scope, channel in self.pools if scope == change.scope]
        else:
            rows = [*change.joined, *change.left, *change.updated]
            channels = [*change.channels, *[channel for channel, _, _, _ in rows]]
            keys = [(change.scope, channel) for channel in dict.fromkeys(channels)]
        for key in keys:
            for pool in self.pools.get(key, {}).values():
                pool.on_workers_changed()
                if change.owner in pool.asked:
                    pool.repeat_demand(change.owner)
                self._review_soon(pool)

    def on_peers_changed(self) -> None:
        self.offers.forget_former_peers()
        self.review_all()

    def on_linked(self, node_id: NodeId) -> None:
        self._ask_again_within(node_id, 0.0)

    def on_messages_dropped(self, node_id: NodeId) -> None:
        self._ask_again_within(node_id, REPEAT_AFTER_S)

    def _ask_again_within(self, node_id: NodeId, delay_s: float) -> None:
        if self._timers or self.offers.demanders:
            at = min(self._sender.clock() + delay_s, self._ask_again_at.get(node_id, inf))
            self._ask_again_at[node_id] = at
            self._engine.set_alarm(at)

    def _ask_again(self, node_id: NodeId) -> None:
        self.offers.ask_again(node_id)
        for pool in self._timers:
            if any(owner == node_id for _, owner in self._workers(pool.name)):
                pool.repeat_demand(node_id)
                self._review_soon(pool)

    def review_all(self) -> None:
        for pool in self._timers:
            self._review_soon(pool)

    def hand_over(self, names: Iterable[PoolName]) -> None:
        """Hand all jobs of these pools over."""
        for pool in filter(None, map(self._find, sorted(names))):
            self._to_hand_over.add(pool)
            self._review_soon(pool)
        self.advance()

    def before_leave(self, scope: str, channel: str, client: str) -> None:
        """Hand the jobs over to a local worker that leaves, if they have no other worker."""
        pools = self.pools.get((scope, channel), {}).values()
        only_worker = ((client, self._engine.me),)
        self.hand_over([pool.name for pool in pools if self._workers(pool.name) == only_worker])

    def pools_of(self, scope: str, channel: str, group: str | None) -> list[PoolName]:
        """Return the pools of a member: that of its queue group, and that of waiting requests."""
        names = [PoolName(scope, channel, group)] if group else []
        if self.has_pool(scope, channel, NO_GROUP):
            names.append(PoolName(scope, channel, NO_GROUP))
        return names

    def pools_with_jobs(self, scope: str) -> list[PoolName]:
        return [pool.name for pool in self._timers if pool.name.scope == scope]

    def tick(self, now: float) -> None:
        for node_id in [x for x, at in self._ask_again_at.items() if at <= now]:
            del self._ask_again_at[node_id]
            self._ask_again(node_id)
        for pool, at in [*self._timers.items()]:
            if at <= now:
                self._timers[pool] = inf
                self._drop_overdue(pool, now)
                self._review_soon(pool)
        self.advance()
        self._engine.set_alarm(min([*self._timers.values(), *self._ask_again_at.values(), inf]))

    def abandon(self) -> None:
        """Give up all jobs, because this node closes."""
        for pool in [*self._timers]:
            self._lose(pool, pool.take_all(lambda _job: True))
        self._timers.clear()

    def recover(self) -> None:
        self._is_advancing = False
        self._lose_unsent(self._forwarder.recover({job for x in self._timers for job in x.jobs}))
        self.offers.recover()
        self._sender.budget.set_waiting(0)
        for of_channel in self.pools.values():
            for pool in of_channel.values():
                pool.recount()
                for node_id in [*pool.asked]:
                    pool.repeat_demand(node_id)
                self._review_soon(pool)
        self._engine.set_alarm(self._sender.clock())

    # ---------------------------------------------------------------- the work

    def advance(self) -> None:
        """Use the offers, hand jobs over, and update the demands."""
        if self._is_advancing:
            return
        try:
            self._is_advancing = True
            self._work()
        finally:
            self._is_advancing = False

    def _work(self) -> None:
        while self._new_offers or self._to_review:
            if self._new_offers:
                self._use_offer(*self._new_offers.popleft())
            else:
                pool = next(iter(self._to_review))
                del self._to_review[pool]
                self._review(pool)
        self.has_work = False

    def _use_offer(self, node_id: NodeId, offer: Offer) -> None:
        is_local = node_id == self._engine.me
        if not is_local and self._sender.link_of(node_id) is None:
            return  # the next link repeats the demand
        pool = self._find(offer.pool)
        if pool is None:
            if offer.id != NO_OFFER:
                self._send_demand(node_id, Demand(offer.pool, offer.client, 0, offer.id))
            return
        member = offer.client, node_id
        if not is_local and self._is_early(node_id, offer):
            self._early_offers[node_id, offer.pool, offer.client] = offer
            return
        self._review_soon(pool)
        workers = self._workers(pool.name)
        if not offer.places:
            if pool.jobs:
                pool.ask_all_by(-inf)
        elif member in workers:
            pool.on_worker_seen(member)
            share = ceil(len(pool.jobs) / len(workers))  # the others may be about to offer too
            self._send_first(pool, member, min(offer.places, share))
        if offer.id != NO_OFFER:
            # A worker that is not listed here, or is being removed, would only offer again.
            is_unwanted = bool(offer.places) and member not in workers
            self._demand(pool, member, offer.id, also_skipped=[offer.client] * is_unwanted)

    def _is_early(self, node_id: NodeId, offer: Offer) -> bool:
        """Return whether an offer has overtaken the return of an earlier job."""
        stream = self._sender.outbound.stream(node_id)
        return stream.first_unacknowledged < offer.refused_below <= stream.sent_max

    def _next_job(self, pool: Pool) -> WaitingJob | None:
        return next(self._jobs_with_workers(pool), None)

    def _jobs_with_workers(self, pool: Pool) -> Iterator[WaitingJob]:
        """Yield the jobs that a listed worker may take."""
        if workers := self._workers(pool.name):
            for job in pool.jobs:
                if not job.excluded.issuperset(workers):
                    yield job

    def _send_first(self, pool: Pool, member: GroupMember, jobs_max: int) -> None:
        """Send the next jobs to a worker, up to one that it may not take."""
        scope, channel, group = pool.name
        self._push_changes(scope)
        now = self._sender.clock()
        jobs: list[WaitingJob] = []
        overdue: list[WaitingJob] = []
        for job in self._jobs_with_workers(pool):
            if len(jobs) == jobs_max or member in job.excluded:
                break
            (overdue if job.deadline <= now else jobs).append(job)
        if overdue:
            pool.remove_all(overdue)
            self._expire(pool, overdue)
        if jobs:
            self._forwarder.send(pool, jobs, member)
            self._scopes[scope].router.round_robin.advance_past(channel, group, member)

    def _review(self, pool: Pool) -> None:
        scope, channel, _ = pool.name
        now = self._sender.clock()
        is_urgent = pool in self._to_hand_over
        self._to_hand_over.discard(pool)
        if (state := self._scopes.get(scope)) is None:
            self._lose(pool, pool.take_all(lambda _job: True))
        elif pool.jobs:
            self._push_changes(scope)
            until = inf if is_urgent else self._flushed_until(pool, now)
            self._hand_overs.hand_over(pool, state.router, until)
            if (job := self._next_job(pool)) is not None:
                self._ask(pool, job, state.router, now)
        if not pool.jobs:
            self._on_idle(pool)
            return
        pool.on_served(has_worker=self._next_job(pool) is pool.jobs[0], now=now)
        check_at = min(
            max(pool.deadline, now + SCAN_PAUSE_S * len(pool.jobs)),
            pool.unserved_since + self._sender.config.resume_s,
            pool.asks_all_at if pool.asks_all_at > now else inf,
            pool.hands_over_at if pool.hands_over_at > now else inf,
            self._timers.get(pool, inf),
        )
        if self._engine.sharded_state(scope) is not None:
            self._engine.writer(now).follow(scope, channel)
            check_at = min(check_at, now + FOLLOW_EVERY_S)
        self._timers[pool] = check_at
        self._engine.set_alarm(check_at)

    def _flushed_until(self, pool: Pool, now: float) -> float:
        """Return the time of publication up to which a flush now hands the jobs over."""
        if pool.name.group == NO_GROUP:  # a flush does not wait for requests
            return -inf
        until = max([backlog.until for backlog in self._sender.outbound.backlogs], default=-inf)
        if pool.jobs[0].since > until:
            pool.on_flush_ended()
            return -inf
        # Free workers go first, or the only job of a script might wait behind a long one.
        if linked := self._linked_nodes(pool):
            distance_s = ANSWER_TRIPS * max(map(self._engine.cluster.round_trips.to, linked))
            pool.hand_over_by(now + ASK_ALL_S + distance_s)
            if now < pool.hands_over_at:
                return -inf
        return until

    def _on_idle(self, pool: Pool) -> None:
        for node_id in [*pool.asked]:
            self._demand(pool, ("", node_id))
        pool.on_idle()
        self._timers.pop(pool, None)
        self._idle[pool] = None
        scope, channel, group = pool.name
        state = self._scopes.get(scope)
        if state is None or not state.router.has_prefetch(channel, group):
            self._delete(pool)
        elif len(self._idle) > IDLE_POOLS_MAX:
            self._delete(next(iter(self._idle)))

    # ---------------------------------------------------------------- demands

    def _ask(self, pool: Pool, job: WaitingJob, router: Router, now: float) -> None:
        """Demand places for the next job at the nodes that lack such a demand."""
        if pool.all_asked_without == job.excluded:
            return
        engine = self._engine
        _, channel, group = pool.name
        in_turn: dict[NodeId, GroupMember] = {}
        for member in router.eligible_members(channel, group, None, job.excluded):
            _, owner = member
            if owner == engine.me or self._sender.link_of(owner) is not None:
                in_turn.setdefault(owner, member)
        for owner, member in in_turn.items():
            is_new = owner not in pool.asked
            if is_new and now < pool.asks_all_at and len(pool.asked) >= len(pool.jobs):
                distance_s = ANSWER_TRIPS * max(map(engine.cluster.round_trips.to, pool.asked))
                pool.ask_all_by(now + ASK_ALL_S + distance_s)
                continue
            if pool.asked.get(owner) != _clients_on(owner, job.excluded):
                self._demand(pool, member)
        if in_turn.keys() <= pool.asked.keys():
            pool.on_all_asked(job.excluded)

    def _demand(
        self,
        pool: Pool,
        member: GroupMember,
        offer_id: int = NO_OFFER,
        also_skipped: Iterable[str] = (),
    ) -> None:
        """Send the number of waiting jobs to the node of a worker."""
        client, owner = member
        if (job := self._next_job(pool)) is None:
            pool.on_demand_ended(owner)
            self._send_demand(owner, Demand(pool.name, client, jobs=0))
            return
        skipped = _clients_on(owner, job.excluded)
        pool.on_asked(owner, skipped)
        demand = Demand(pool.name, client, len(pool.jobs), offer_id, skipped.union(also_skipped))
        self._send_demand(owner, demand)

    def _send_demand(self, node_id: NodeId, demand: Demand) -> None:
        if node_id == self._engine.me:
            self.offers.on_demand(node_id, demand)
        else:
            send_signal(self._sender, node_id, demand)

    # ---------------------------------------------------------------- jobs that no worker gets

    def _drop_overdue(self, pool: Pool, now: float) -> None:
        if pool.deadline <= now:
            self._expire(pool, pool.take_all(lambda job: job.deadline <= now))
        if pool.unserved_since + self._sender.config.resume_s <= now:
            workers = self._workers(pool.name)
            self._lose(pool, pool.take_all(lambda job: job.excluded.issuperset(workers)))
            pool.on_served(has_worker=True, now=now)

    def _expire(self, pool: Pool, jobs: Sequence[WaitingJob]) -> None:
        if count := _withdraw_from_callers(jobs, Outcome.REFUSED_FULL):
            self._sender.outbound.expired += count
            self._driver.report(Report("jobs_expired", _describe(pool.name), count))

    def _lose(self, pool: Pool, jobs: Sequence[WaitingJob]) -> None:
        if count := _withdraw_from_callers(jobs, Outcome.REFUSED_NOBODY):
            self._engine.counters["jobs_without_worker"] += count
            self._driver.report(Report("lost_waiting", pool.last_node, count))
            self._driver.report(Report("jobs_without_worker", _describe(pool.name), count))
        for backlog in self._sender.outbound.backlogs:
            lost = [stand_in(1, job.since) for job in jobs if job.caller is None]
            backlog.on_loss(Stream(self._engine.me), lost)

    def _lose_unsent(self, jobs: Sequence[WaitingJob]) -> None:
        """Report the jobs whose sending was interrupted. They may have left."""
        if count := _withdraw_from_callers(jobs, Outcome.UNKNOWN):
            lost = [stand_in(count, jobs[0].since)]
            self._sender.outbound.lose(Stream(self._engine.me), unknown=lost)


def _withdraw_from_callers(jobs: Sequence[WaitingJob], outcome: Outcome) -> int:
    """End the calls that wait for these jobs; return the number of jobs that have no caller."""
    callers = [job.caller for job in jobs if job.caller is not None]
    for caller in callers:
        caller.on_withdrawn(outcome)
    return len(jobs) - len(callers)


def _clients_on(node_id: NodeId, members: Iterable[GroupMember]) -> frozenset[str]:
    return frozenset([client for client, owner in members if owner == node_id])


def _describe(name: PoolName) -> str:
    return f"channel {name.channel!r}"
