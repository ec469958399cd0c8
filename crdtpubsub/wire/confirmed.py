"""Confirmed messages: each has a counter, is processed at most once, and is answered.

Frames with confirmed messages begin with `Terms`; the receiver reports the outcomes in `Answers`.
See docs/dev/protocol.md, *Confirmed publications*.
"""

from __future__ import annotations

from dataclasses import field
from typing import Final

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.light import light
from crdtpubsub.names import NodeId

__all__ = ["REFUSALS", "Addressed", "Answers", "Counted", "Invite", "Reply", "Request", "Terms"]


@light
class Addressed:
    """A publication that is confirmed, or addressed to a single client, or both.

    Only in a frame with `Terms` may `counter` be other than 0.

    With a `group`, one member of that queue group gets the publication: `client`, which the
    publisher picked, or another member on the receiving node if `client` is gone.
    """

    counter: int  # unique among the sender's confirmed messages; 0: unconfirmed
    scope: str
    channel: str  # '' to reach `client` regardless of its channels
    client: str  # '' for every member of the channel
    payload: bytes
    headers: dict[str, str] = field(default_factory=dict)
    exclude: tuple[NodeId, str] | None = None
    group: str = ""
    after: tuple[Delta, ...] = ()  # as in a publication; only with a group
    since: float = 0.0  # not on the wire: when it was published here, by the driver's clock
    max_age_ms: int = 0  # not on the wire: see `Age`


@light
class Request(Addressed):
    """A message to one client, which responds with a `Reply` of the same `id`.

    The counter is never 0: `Answers` confirms the delivery before the reply arrives.
    """

    id: int = 0  # unique among the sender's requests; never 0
    within_ms: int = 0  # how long the requester waits for the reply, from the time of sending


@light
class Reply:
    """A client's response to the `Request` with this `id`. Accepted only from the node asked."""

    counter: int
    id: int
    payload: bytes
    headers: dict[str, str] = field(default_factory=dict)


@light
class Invite:
    """Asks the receiver to join one of its clients to a channel, as if the client called `join`.

    The answer is "1 client" if the client is now a member. For an existing member, only the
    metadata and the group change, and only if they are given.
    """

    counter: int
    scope: str
    channel: str
    client: str
    meta: bytes | None = None  # packed; None keeps the current metadata
    group: str = ""  # the queue group to join; '' keeps the current group

    @property
    def payload(self) -> bytes:
        """The bytes that count towards the limit on unanswered messages."""
        return self.meta or b""


@light
class Terms:
    """The deduplication state that applies to the confirmed messages in this frame.

    Attributes:
        table: the id of the receiver's answer table. With a wrong id nothing is delivered.
        lowest: the lowest counter still unanswered. The receiver may forget answers below it.
        stamp: if not 0, the receiver processes the earlier messages and then repeats all its
            answers with this stamp.
    """

    table: int
    lowest: int
    stamp: int = 0


REFUSALS: Final = 1 << 32
"""An answer below this value is a count of clients that took the message; others are refusals."""


@light
class Answers:
    """The outcomes of confirmed messages, returned to their publisher.

    Attributes:
        table: the id of the answer table for that publisher. A new id means that the old table was
            forgotten.
        stamp: the stamp of the `Terms` replied to, or 0. A reply lists all remembered answers.
        ranges: `(first, count, answer)`: `count` counters from `first` on have that answer.
    """

    table: int
    stamp: int
    ranges: tuple[tuple[int, int, int], ...]


Counted = Addressed | Request | Reply | Invite
"""The messages that carry a counter."""
