"""Which nodes hold a stream. Each holder has a *listing*: a member in the channel of its name.

An *epoch* identifies one stream among those of a name, and a later stream has a greater one.
The *origin* is the holder at which the stream is written.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from crdtpubsub import Address, Member, NodeId, Scope
from crdtpubsub.names import check_channel, quote

KEEPERS: Final = "keepers"
"""The channel of the nodes that accept copies."""
PREFIX: Final = "stream:"
EPOCH: Final = "[0-9a-f]{24}"
_LISTING_ID: Final = re.compile(rf"({EPOCH}) (\S+) (\S+)@([0-9a-f]{{32}})")


class StreamListing(NamedTuple):
    channel: str
    epoch: str
    holder: Address
    origin: Address
    down: bool


def channel_of(name: str) -> str:
    return quote(PREFIX + check_channel(name))


def live_channel(epoch: str) -> str:
    return f"live:{epoch}"


def new_epoch(previous: str) -> str:
    """Return a unique epoch above `previous`, even if this host's clock is behind."""
    time_ms = max(time.time_ns() // 1_000_000, int(previous[:12] or "0", 16) + 1)
    return f"{time_ms:012x}{os.urandom(6).hex()}"


def listing_id(epoch: str, holder: Address, origin: Address) -> str:
    return f"{epoch} {holder.client} {origin}"


def read_listings(members: Iterable[Member]) -> list[StreamListing]:
    """Skip other members, such as a `crdtpubsub sub` in this scope."""
    return [
        StreamListing(x.channel, m[1], Address(x.node, m[2]), Address(NodeId(m[4]), m[3]), x.down)
        for x in members
        if (m := _LISTING_ID.fullmatch(x.id))
    ]


def listings(scope: Scope, channel: str, *, include_down: bool = False) -> list[StreamListing]:
    # The node would cache the other form of `members`, long after the stream has expired.
    found = read_listings(scope.members(channel, include_down=True))
    return [listing for listing in found if include_down or not listing.down]


def newest(scope: Scope, channel: str, *, include_down: bool = False) -> StreamListing | None:
    found = listings(scope, channel, include_down=include_down)
    return max(found, key=lambda listing: listing.epoch, default=None)


def is_origin_listed(scope: Scope, channel: str, epoch: str, origin: Address) -> bool:
    wanted = listing_id(epoch, origin, origin)
    return any(x.id == wanted and not x.down for x in scope.members(channel, include_down=True))
