"""The limits that others can make a node reach, and the notice that reports them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

__all__ = ["COUNTED", "LIMITS", "LIMIT_NOTICES", "TRANSPORT_LIMITS", "LimitReached"]

LIMITS: Final[Mapping[str, str]] = {
    "assemblies_dropped": "a node began to send a long message and never finished it; check the "
    "connection to that node",
    "candidates_refused": "a node named more unknown nodes than are checked at a time; raise "
    "Config.candidates_max if your cluster grows that fast",
    "chunks_refused": "a long message was dropped: the long messages that are arriving fill the "
    "memory for them; raise Config.assemblies_bytes_max",
    "confirmed_beyond_limit": "a node has more confirmed messages unanswered than it may, and will "
    "send them again; check that node for a bug or a hostile program",
    "confirmed_full": "a client of this node had no space for a confirmed message, and the "
    "publisher was told; read faster, or raise max_pending",
    "dials_refused": "this node cannot connect to an endpoint: no file descriptor is free, or the "
    "endpoint is not valid; raise `ulimit -n`, or correct the endpoint",
    "dropped_gossip": "the outbox for a node is full, and membership changes for it were dropped; "
    "they are sent again later. Find out why that node reads so slowly, or publish less",
    "dropped_urgent": "too many answers to the probes of a node were queued, and the oldest were "
    "dropped; find out why that node reads so slowly",
    "frames_malformed": "received data does not follow the protocol, and was dropped; another "
    "program, another cluster or an incompatible version sends it to this port",
    "invites_full": "a node asked a client of this node to join a channel, and was refused: this "
    "node has as many members as a node may have; raise Config.owner_members_max",
    "outboxes_full": "the outboxes for all nodes together are full, and messages for a node were "
    "refused; publish less, or raise Config.outboxes_bytes_max",
    "over_budget": "a node asks for more data in a second than it may, and will ask again; check "
    "that node for a bug or a hostile program",
    "owner_full": "a node has more members than this node accepts from one node, and the rest is "
    "missing here; raise Config.owner_members_max",
    "peers_full": "a node was not admitted, because this node knows as many as it may; raise "
    "Config.peers_max",
    "peers_replaced": "a node that is down was forgotten early, to make room for another; "
    "raise Config.peers_max",
    "requests_full": "a request was refused, because this node has as many open as it may; wait "
    "for answers, or send fewer requests",
    "scope_large": "a scope has more than 1,000,000 memberships, and each of its nodes holds all "
    "of them; open it with node.scope(name, sharded=True), see docs/guide/sharding.md",
    "strangers_refused": "more new nodes contact this node than it answers at a time; raise "
    "Config.candidates_max if your cluster starts that many nodes at once",
    "transport_connections_shut": "incoming connections were closed, because no file descriptor "
    "was left for them; raise `ulimit -n`",
    "transport_files_short": "this process has almost no file descriptors left, and admits no new "
    "node until some are free; raise `ulimit -n`",
}
"""Each value of `LimitReached.limit`: what happens at that limit, and what to do.

`Stats.counters` has a counter of the same name: how often this has happened since the node started.
"""

COUNTED: Final = (
    *LIMITS,
    "confirmed",
    "delivered",
    "expired",
    "frames",
    "internal_errors",
    "mailbox_dropped",
    "publications_lost",
    "publications_received",
    "publications_refused",
    "records_unknown",
    "watch_resyncs",
)
"""Counters that exist from the start. An alarm on the growth of a counter misses the first event if
the counter appears with it."""

TRANSPORT_LIMITS: Final = tuple(limit for limit in LIMITS if limit.startswith("transport_"))
"""The limits that the transport counts."""


@dataclass(frozen=True, slots=True)
class LimitReached:
    """A limit of this node was reached: more work or data was dropped, refused or postponed.

    Two limits have notices of their own: `SlowConsumer` for the full queue of a client, and
    `Refused` for messages to a node with a full outbox.

    Attributes:
        limit: the name of the limit: a key of `LIMITS`, and of a counter in `Stats.counters`.
        whom: the node id, the endpoint, (for `confirmed_full`) the client or (for `scope_large`)
            the scope that reached it; empty if it is not known.
        times: how often this has happened since the last notice of the same `limit` and `whom`.

    Do: follow the advice in `about`.
    """

    limit: str
    whom: str
    times: int

    @property
    def about(self) -> str:
        """What happens at this limit, and what to do about it."""
        return LIMITS[self.limit]


def _limit_notice(limit: str, whom: str, times: int, _about: str) -> LimitReached:
    return LimitReached(limit, whom, times)


LIMIT_NOTICES: Final = {limit: partial(_limit_notice, limit) for limit in LIMITS}
"""The notice factory of each limit. Created once, because `Tallies` uses factories as keys."""
