"""Which nodes hold a stream. Each holder has a *listing*: a member in the channel of its name.

An *epoch* identifies one stream among those of a name, and a later stream has a greater one.
The *origin* is the holder at which the stream is written.

A listing has no metadata. Its client id says everything: `<epoch> <holder> <origin>`. The holder
is the id of the client that answers requests on the member's node, and the origin is a full
address, `<client id>@<node id>`.
"""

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
"""An epoch is 12 hex digits of the time in milliseconds, and 12 random ones."""
_LISTING_ID: Final = re.compile(rf"({EPOCH}) (\S+) (\S+)@([0-9a-f]{{32}})")
"""Matches what `listing_id` returns."""


class StreamListing(NamedTuple):
    channel: str
    epoch: str
    holder: Address
    origin: Address
    down: bool  # the holder's node is hidden


def channel_of(name: str) -> str:
    return quote(PREFIX + check_channel(name))


def live_channel(epoch: str) -> str:
    """Return the channel in which the origin publishes new entries."""
    return f"live:{epoch}"


def new_epoch(previous: str) -> str:
    """Return a unique epoch above `previous`, even if this host's clock is behind."""
    previous_ms = int(previous[:12], 16) if previous else 0
    time_ms = max(time.time_ns() // 1_000_000, previous_ms + 1)
    return f"{time_ms:012x}{os.urandom(6).hex()}"


def listing_id(epoch: str, holder: Address, origin: Address) -> str:
    return f"{epoch} {holder.client} {origin}"


def read_listings(members: Iterable[Member]) -> list[StreamListing]:
    """Parse the listings among `members`, and skip others, such as a `crdtpubsub sub`."""
    found = []
    for member in members:
        if match := _LISTING_ID.fullmatch(member.id):
            epoch, holder_client, origin_client, origin_node = match.groups()
            holder = Address(member.node, holder_client)
            origin = Address(NodeId(origin_node), origin_client)
            found.append(StreamListing(member.channel, epoch, holder, origin, member.down))
    return found


def listings(scope: Scope, channel: str, *, include_down: bool = False) -> list[StreamListing]:
    # Always ask for the hidden members too, and filter here. The node caches the result of a plain
    # `members` call, and would keep it long after the stream has expired.
    found = read_listings(scope.members(channel, include_down=True))
    return [listing for listing in found if include_down or not listing.down]


def newest(scope: Scope, channel: str, *, include_down: bool = False) -> StreamListing | None:
    found = listings(scope, channel, include_down=include_down)
    return max(found, key=lambda listing: listing.epoch, default=None)


def is_origin_listed(scope: Scope, channel: str, epoch: str, origin: Address) -> bool:
    """Return whether the origin still holds this stream, and its node is not hidden."""
    wanted = listing_id(epoch, holder=origin, origin=origin)
    members = scope.members(channel, include_down=True)
    return any(member.id == wanted and not member.down for member in members)
