"""Demands and offers. They travel as messages, so they keep their order with the jobs.

Each is one row of a batch:

    kind     number                  value    payload
    DEMAND   the offer it answers    jobs     the skipped clients, one in each line
    OFFER    its id                  places   `refused_below`, big-endian
"""

from __future__ import annotations

from typing import Final, NamedTuple

from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.wire.envelope import NO_HEADERS, envelope_of
from crdtpubsub._protocol.wire.messages import DEMAND, OFFER, Envelope, Row
from crdtpubsub.names import NodeId

UNLIMITED: Final = 1 << 32
"""The places of a worker without a prefetch."""

NO_OFFER: Final = 0
"""No offer has this id."""

_NUMBER_BYTES: Final = 8


class PoolName(NamedTuple):
    scope: str
    channel: str
    group: str


def pool_of(to: Envelope) -> PoolName:
    return PoolName(to.scope, to.channel, to.group)


class Demand(NamedTuple):
    """So many jobs wait at the publisher. It replaces the earlier demands for its pool."""

    pool: PoolName
    client: str  # the worker whose turn it is, or whose offer this answers
    jobs: int  # 0 ends the demand
    offer_id: int = NO_OFFER  # this offer is used up: its jobs precede this demand
    skipped: frozenset[str] = frozenset()  # the clients that cannot take the next job

    def as_row(self) -> Row:
        scope, channel, group = self.pool
        envelope = envelope_of(DEMAND, scope, channel, self.client, group)
        payload = "\n".join(sorted(self.skipped)).encode()
        return envelope, payload, NO_HEADERS, self.offer_id, self.jobs


def read_demand(row: Row) -> Demand:
    to, payload, _, offer_id, jobs = row
    skipped = frozenset(payload.decode(errors="replace").split("\n") if payload else ())
    return Demand(pool_of(to), to.client, jobs, offer_id, skipped)


class Offer(NamedTuple):
    """A worker keeps so many places for the publisher."""

    pool: PoolName
    client: str
    places: int  # 0: all workers of the node are busy
    id: int = NO_OFFER  # the publisher answers each offer that has one
    # The node has returned jobs of this pool below this message number. The publisher waits for
    # those returns, or a later job would get the place.
    refused_below: int = 0

    def as_row(self) -> Row:
        scope, channel, group = self.pool
        envelope = envelope_of(OFFER, scope, channel, self.client, group)
        payload = self.refused_below.to_bytes(_NUMBER_BYTES)
        return envelope, payload, NO_HEADERS, self.id, self.places


def read_offer(row: Row) -> Offer:
    to, payload, _, offer_id, places = row
    return Offer(pool_of(to), to.client, places, offer_id, int.from_bytes(payload[:_NUMBER_BYTES]))


def send_signal(sender: Sender, node_id: NodeId, signal: Demand | Offer) -> None:
    """Queue a signal without waiting for room. A new link repeats it if there is none now."""
    if sender.link_of(node_id) is not None:
        sender.put_answers(node_id, [signal.as_row()])
