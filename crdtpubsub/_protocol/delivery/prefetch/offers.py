"""The worker's side of prefetch: accepts a job only for a free place, and offers those places.

The rule: a free place is offered to one waiting publisher at a time, in turn. It stays reserved
until that publisher answers, or until the offer *lapses*. A publisher that lets an offer lapse is
*silent*, and gets no further place before its next demand. It is asked for that demand, once, since
it may have missed the offer.

A job is refused if its offer has lapsed, and the place is taken. It is also refused if its
publisher has no demand, since the publishers that wait go first. That is rare: the job was held for
a hidden node, or was meant for a worker without a prefetch, which has left.

Once a job is refused, so are the later jobs of its publisher and pool, up to that publisher's next
demand. They would overtake the refused job otherwise.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from itertools import count
from math import ceil, inf
from operator import attrgetter
from typing import Final, Protocol

from msgspec import Struct

from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.driver import Driver
from crdtpubsub._protocol.delivery.prefetch.signals import (
    NO_OFFER,
    UNLIMITED,
    Demand,
    Offer,
    PoolName,
    pool_of,
    send_signal,
)
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.queue_groups import NO_GROUP, rotated
from crdtpubsub._protocol.engine.messaging.returns import obeys_prefetch
from crdtpubsub._protocol.trips import ANSWER_TRIPS
from crdtpubsub._protocol.wire.messages import Envelope
from crdtpubsub.names import NodeId

PATIENCE_MIN_S: Final = 0.1
PATIENCE_MAX_S: Final = 1.0
"""How long a place is reserved, besides `ANSWER_TRIPS`. Each lapse doubles that time for its
publisher, or one with little CPU would always be late, and starve."""


class Worker(Protocol):
    """A local client with a prefetch."""

    @property
    def scope(self) -> str: ...

    @property
    def channels(self) -> Collection[str]: ...

    def free_places(self, size_bytes: int = 0) -> int:
        """Return how many more jobs it accepts now; 0 if one of this size does not fit."""


class _OpenOffer(Struct):
    id: int
    places: int  # that are still reserved
    lapses_at: float


@dataclass(eq=False, slots=True)
class _Demander:
    """A publisher whose jobs wait for one pool."""

    node_id: NodeId
    pool: PoolName
    turn: int  # the lowest gets the next place
    jobs: int = 0
    skipped: frozenset[str] = frozenset()
    offers: dict[str, _OpenOffer] = field(default_factory=dict)  # by client
    is_silent: bool = False
    is_refused: bool = False  # since its last demand
    refused_below: int = 0  # see `Offer`

    def places_wanted(self) -> int:
        if self.is_silent or self.is_refused:
            return 0
        return max(self.jobs - sum([offer.places for offer in self.offers.values()]), 0)


class Offers:
    """All methods require the lock."""

    def __init__(self, engine: Engine, sender: Sender, driver: Driver) -> None:
        self.workers: dict[str, Worker] = {}  # by client
        # By scope and channel, and then by queue group and publisher.
        self.demanders: dict[tuple[str, str], dict[tuple[str, NodeId], _Demander]] = {}
        self.on_own_offer: Callable[[Offer], object] = lambda _offer: None
        self._engine = engine
        self._scopes = engine.replication.scopes
        self._sender = sender
        self._driver = driver
        self._reserved = Counter[str]()  # by client: the places of its open offers
        self._patience_s: dict[NodeId, float] = {}  # of the publishers that were late
        self._next_number = count(1).__next__  # for turns and for the ids of offers
        self._lapse_at = inf  # a lower bound for all open offers

    def add_worker(self, client: str, worker: Worker) -> None:
        self.workers[client] = worker

    def remove_worker(self, client: str) -> None:
        self.workers.pop(client, None)

    # ---------------------------------------------------------------- jobs

    def may_refuse(self, to: Envelope, clients: tuple[str, ...]) -> bool:
        """Return whether `takers` decides about these messages."""
        return obeys_prefetch(to) and not self.workers.keys().isdisjoint(clients)

    def takers(
        self, publisher: NodeId, to: Envelope, clients: tuple[str, ...], size_bytes: int
    ) -> tuple[str, ...] | None:
        """Return those of the clients that may get a job, or None if it must wait for an offer."""
        demander = self._find(publisher, pool_of(to))
        are_busy = False
        for client in filter(self._driver.is_open, clients):
            if client not in self.workers:
                return tuple([x for x in clients if x not in self.workers])
            if demander is None:
                return None
            if not demander.is_refused and self._take_place(client, demander, size_bytes):
                return (client,)
            are_busy = True
        return None if are_busy else ()

    def own_takers(
        self, to: Envelope, clients: tuple[str, ...], size_bytes: int
    ) -> tuple[str, ...] | None:
        """Like `takers`, for any message of a local caller."""
        me = self._engine.me
        return self.takers(me, to, clients, size_bytes) if self.may_refuse(to, clients) else clients

    def _take_place(self, client: str, demander: _Demander, size_bytes: int) -> bool:
        free = self.workers[client].free_places(size_bytes)
        offer = demander.offers.get(client)
        if offer is None or not offer.places:
            return free > self._reserved[client]
        if free > 0:
            offer.places -= 1
            self._release(client, 1)
        return free > 0

    def on_refused(self, publisher: NodeId, to: Envelope, below: int) -> None:
        """Note that jobs are returned as busy, which have message numbers below this one."""
        demander = self._find_or_add(publisher, pool_of(to))
        demander.is_refused = True
        demander.refused_below = below

    # ---------------------------------------------------------------- demands

    def on_demand(self, publisher: NodeId, demand: Demand) -> None:
        pool = demand.pool
        state = self._scopes.get(pool.scope)
        workers = () if state is None else state.router.local_workers(pool.channel, pool.group)
        if not (demand.jobs and workers):
            if (ended := self._find(publisher, pool)) is not None:
                self._end_demand(ended, demand)
            if demand.jobs:  # the publisher asks again when a worker joins here
                self._send(publisher, Offer(pool, demand.client, places=0))
            return
        demander = self._find_or_add(publisher, pool)
        # If the publisher was waiting for more places, no free one was left unreserved. Only
        # the worker whose offer ends here can then have one.
        was_waiting = demander.places_wanted() > 0 and demander.skipped == demand.skipped
        answered = demander.offers.get(demand.client)
        is_answer = answered is not None and answered.id == demand.offer_id
        if is_answer:
            self._close_offer(demander, demand.client)
            self._trust_more(publisher)
        demander.jobs = demand.jobs
        demander.skipped = demand.skipped
        demander.is_silent = False
        demander.is_refused = False
        if was_waiting and is_answer:
            self._offer_to(demander, demand.client)
            return
        for client in rotated(workers, demand.client):
            if not demander.places_wanted():
                break
            self._offer_to(demander, client)
        if is_answer:
            self.offer_places(demand.client)  # the loop may have ended before that worker
        elif not demander.offers:
            self._send(publisher, Offer(pool, demand.client, places=0))

    def _end_demand(self, demander: _Demander, demand: Demand) -> None:
        has_no_pool = not demand.jobs and demand.offer_id != NO_OFFER
        if has_no_pool and demander.is_refused:
            # The publisher has yet to learn of the refusal, and may still send jobs unasked.
            self._offer_elsewhere(demander, [*demander.offers])
        else:
            self._remove(demander)

    def _offer_to(self, demander: _Demander, client: str) -> None:
        """Offer a client's places; those of a worker with a prefetch to the next publisher."""
        if client in self.workers:
            self.offer_places(client)
        elif self._driver.is_open(client) and self._may_get(demander, client):
            self._open_offer(demander, client, UNLIMITED)

    def _find(self, publisher: NodeId, pool: PoolName) -> _Demander | None:
        of_channel = self.demanders.get((pool.scope, pool.channel))
        return None if of_channel is None else of_channel.get((pool.group, publisher))

    def _find_or_add(self, publisher: NodeId, pool: PoolName) -> _Demander:
        if (demander := self._find(publisher, pool)) is None:
            demander = _Demander(publisher, pool, turn=self._next_number())
            of_channel = self.demanders.setdefault((pool.scope, pool.channel), {})
            of_channel[pool.group, publisher] = demander
        return demander

    def _remove(self, demander: _Demander) -> None:
        scope, channel, group = demander.pool
        del self.demanders[scope, channel][group, demander.node_id]
        if not self.demanders[scope, channel]:
            del self.demanders[scope, channel]
        self._offer_elsewhere(demander, [*demander.offers])

    def _all_demanders(self) -> Iterator[_Demander]:
        for of_channel in [*self.demanders.values()]:
            yield from [*of_channel.values()]

    # ---------------------------------------------------------------- offers

    def offer_places(self, client: str) -> None:
        """Share the free places of a worker among the publishers that wait for it."""
        worker = self.workers.get(client)
        if worker is None or (free := worker.free_places() - self._reserved[client]) <= 0:
            return
        line = sorted(self._demanders_of(worker, client), key=attrgetter("turn"))
        for ahead, demander in enumerate(line):
            places = min(ceil(free / (len(line) - ahead)), demander.places_wanted())
            if not places:
                break
            self._open_offer(demander, client, places)
            free -= places

    def _demanders_of(self, worker: Worker, client: str) -> Iterator[_Demander]:
        if (state := self._scopes.get(worker.scope)) is None:
            return
        me = self._engine.me
        channels = worker.channels
        if len(channels) > len(self.demanders):  # a shortcut for a worker of many channels
            channels = {channel for _, channel in self.demanders if channel in channels}
        for channel in channels:
            for demander in self.demanders.get((worker.scope, channel), {}).values():
                group = demander.pool.group
                if group == NO_GROUP:
                    is_in_pool = client not in state.members.unlisted(me, channel)
                else:
                    is_in_pool = state.members.grouped(me, channel).get(client) == group
                if is_in_pool and self._may_get(demander, client):
                    yield demander

    def _may_get(self, demander: _Demander, client: str) -> bool:
        if client in demander.offers or client in demander.skipped:
            return False
        node_id = demander.node_id
        is_reachable = node_id == self._engine.me or self._sender.link_of(node_id) is not None
        return is_reachable and demander.places_wanted() > 0

    def _open_offer(self, demander: _Demander, client: str, places: int) -> None:
        publisher = demander.node_id
        patience_s = self._patience_s.get(publisher, PATIENCE_MIN_S)
        distance_s = ANSWER_TRIPS * self._engine.cluster.round_trips.to(publisher)
        lapses_at = self._sender.clock() + patience_s + distance_s
        offer_id = self._next_number()
        demander.turn = offer_id
        demander.offers[client] = _OpenOffer(offer_id, places, lapses_at)
        self._reserved[client] += places
        self._lapse_at = min(self._lapse_at, lapses_at)
        self._engine.set_alarm(lapses_at)
        self._send(
            publisher, Offer(demander.pool, client, places, offer_id, demander.refused_below)
        )

    def _send(self, publisher: NodeId, offer: Offer) -> None:
        if publisher == self._engine.me:
            self.on_own_offer(offer)
        else:
            send_signal(self._sender, publisher, offer)

    def _close_offer(self, demander: _Demander, client: str) -> None:
        self._release(client, demander.offers.pop(client).places)

    def _release(self, client: str, places: int) -> None:
        self._reserved[client] -= places
        if self._reserved[client] <= 0:
            del self._reserved[client]

    def _offer_elsewhere(self, demander: _Demander, clients: list[str]) -> None:
        for client in clients:
            self._close_offer(demander, client)
            self.offer_places(client)

    # ---------------------------------------------------------------- time and peers

    def tick(self, now: float) -> None:
        if now >= self._lapse_at:
            self._lapse_at = inf
            for demander in self._all_demanders():
                lapses_at = min([x.lapses_at for x in demander.offers.values()], default=inf)
                if lapses_at <= now:
                    self._lapse(demander)
                else:
                    self._lapse_at = min(self._lapse_at, lapses_at)
        self._engine.set_alarm(self._lapse_at)

    def _lapse(self, demander: _Demander) -> None:
        patience_s = self._patience_s.get(demander.node_id, PATIENCE_MIN_S)
        self._patience_s[demander.node_id] = min(2 * patience_s, PATIENCE_MAX_S)
        self._engine.counters["offers_lapsed"] += 1
        self._await_demand(demander)

    def _await_demand(self, demander: _Demander) -> None:
        """Take its places back, and ask for a new demand: it answers any offer that has an id."""
        demander.is_silent = True
        self._offer_elsewhere(demander, [*demander.offers])
        self._send(demander.node_id, Offer(demander.pool, "", places=0, id=self._next_number()))

    def _trust_more(self, publisher: NodeId) -> None:
        """Shorten the patience slowly, so that a slow publisher is seldom late again."""
        if (patience_s := 0.95 * self._patience_s.pop(publisher, 0.0)) > PATIENCE_MIN_S:
            self._patience_s[publisher] = patience_s

    def ask_again(self, publisher: NodeId) -> None:
        """Have a publisher repeat its demands, since an offer may have been lost or skipped."""
        for demander in self._all_demanders():
            if demander.node_id == publisher:
                self._await_demand(demander)

    def forget_former_peers(self) -> None:
        known = {self._engine.me, *self._engine.cluster.peers}
        for demander in self._all_demanders():
            if demander.node_id not in known:
                self._remove(demander)
        self._patience_s = {x: time_s for x, time_s in self._patience_s.items() if x in known}

    def recover(self) -> None:
        """After an interrupt, drop all offers, and start anew with each publisher."""
        self._reserved.clear()
        demanders = [*self._all_demanders()]
        for demander in demanders:
            demander.offers.clear()
        for publisher in sorted({demander.node_id for demander in demanders}):
            self.ask_again(publisher)
