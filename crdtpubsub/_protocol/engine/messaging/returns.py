"""The receiver's side of returns: the direct messages that no client has taken.

The rule: an acknowledgement never overtakes a return, because it carries the return. Only the
numbers of the messages travel back. Their publisher still has the messages, since it keeps each
one until its acknowledgement:

    publisher   BATCH(messages 7, 8)             the client of 8 has closed
    receiver    FRAME_ACK(frame 3; returns 8)    so does each FRAME_ACK, until that is confirmed
    publisher   RETURNS_ACK(9)                   it has reported message 8 as lost

Where the publisher cannot do that, this node logs the loss.
`_protocol/delivery/routing/returned.py` is the publisher's side.
"""

from typing import Final

from msgspec import Struct

from crdtpubsub._protocol.engine.effects import Report
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.wire.limits import RETURNS_BYTES_MAX
from crdtpubsub._protocol.wire.messages import (
    MESSAGE,
    Envelope,
    Returns,
)
from crdtpubsub._util.bitmap import Bitmap
from crdtpubsub.names import DJANGO_CONSUMER, NodeId

SPAN_MAX: Final = 8 * RETURNS_BYTES_MAX
"""The budget: how far a return may be from the oldest unconfirmed one, in messages."""


def is_returnable(to: Envelope) -> bool:
    """Return whether this is an unconfirmed message for one client, whose loss must be reported.

    Django sends to consumers that have just disconnected as a matter of course.
    """
    return to.kind == MESSAGE and bool(to.client) and not DJANGO_CONSUMER.search(to.client)


def describe_receiver(to: Envelope, owner: NodeId) -> str:
    """Name the channel of a direct message, or else its address, for a warning."""
    if to.channel:
        return f"channel {to.channel!r}"
    return f"client {to.client!r} on node {owner[:8]}"


class _Unconfirmed(Struct):
    numbers: Bitmap
    last: Envelope  # a warning names its receiver


class PendingReturns:
    """The returns that their publishers have yet to confirm."""

    def __init__(self, cluster: Cluster) -> None:
        self.by_publisher: dict[NodeId, _Unconfirmed] = {}
        self._cluster = cluster
        self._are_clients_closed = False
        self._numbers_at_close: dict[NodeId, int] = {}

    def on_clients_closed(self) -> None:
        if not self._are_clients_closed:
            next_number = self._cluster.inbound.next_number
            self._numbers_at_close = {node: next_number(node) for node in self.by_publisher}
        self._are_clients_closed = True

    def unconfirmed_since_close(self) -> list[NodeId]:
        """Return the publishers that have yet to confirm a return from before the close.

        Later returns are not awaited, because they may never end. The goodbye covers them.
        """
        return [
            publisher
            for publisher, pending in self.by_publisher.items()
            if pending.numbers.first < self._numbers_at_close.get(publisher, 0)
        ]

    def add(self, publisher: NodeId, to: Envelope, first: int, count: int) -> bool:
        """Record messages that no client has taken; return whether they will be returned."""
        if not is_returnable(to):
            return False
        if (pending := self.by_publisher.get(publisher)) is None:
            pending = self.by_publisher[publisher] = _Unconfirmed(Bitmap(first), to)
        elif not 0 <= first - pending.numbers.first <= SPAN_MAX - count:
            self._report(to, count)
            return False
        pending.numbers.add(first, count)
        pending.last = to
        return True

    def to(self, publisher: NodeId) -> Returns | None:
        """Return what the next acknowledgement for this publisher must carry."""
        pending = self.by_publisher.get(publisher)
        is_closed = self._are_clients_closed
        if pending is None and not is_closed:
            return None
        numbers = Bitmap() if pending is None else pending.numbers
        return Returns(
            first=numbers.first,
            bitmap=numbers.to_bytes(),
            closed_at=self._cluster.inbound.next_number(publisher) if is_closed else None,
        )

    def on_confirmed(self, publisher: NodeId, below: int) -> None:
        if (pending := self.by_publisher.get(publisher)) is not None:
            pending.numbers.discard_below(below)
            if not pending.numbers:
                del self.by_publisher[publisher]

    def give_up(self, publisher: NodeId) -> None:
        """Log the returns of a publisher that has ended, or that no longer has the messages."""
        if (pending := self.by_publisher.pop(publisher, None)) is not None:
            self._report(pending.last, len(pending.numbers))

    def give_up_at_close(self) -> None:
        for publisher in self.unconfirmed_since_close():
            self.give_up(publisher)

    def _report(self, to: Envelope, count: int) -> None:
        receiver = describe_receiver(to, self._cluster.me.node)
        self._cluster.out.append(Report("not_returned", receiver, count))
