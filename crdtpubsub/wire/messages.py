"""All messages that nodes exchange.

A frame is a header and some messages. The header names the sender, the receiver, and the frame's
position on its link. docs/dev/protocol.md shows the exchanges.
"""

from __future__ import annotations

from dataclasses import field
from enum import IntEnum
from typing import Final

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.crdt.intervals import Ranges
from crdtpubsub.crdt.token import Writes
from crdtpubsub.light import light
from crdtpubsub.names import NodeId
from crdtpubsub.wire.confirmed import (
    REFUSALS,
    Addressed,
    Answers,
    Counted,
    Invite,
    Reply,
    Request,
    Terms,
)

__all__ = [
    "ANYBODY",
    "CAPABILITIES",
    "KNOWS_AGE",
    "REFUSALS",
    "Accuse",
    "Ack",
    "Addressed",
    "Age",
    "Answers",
    "Ask",
    "Chunk",
    "Counted",
    "Deltas",
    "Departed",
    "DigestEntry",
    "Echo",
    "Facts",
    "Follow",
    "Frame",
    "Goodbye",
    "Header",
    "Hello",
    "Invite",
    "Live",
    "Marks",
    "Members",
    "Message",
    "NodeInfo",
    "Opinion",
    "Probe",
    "ProbeFor",
    "Publication",
    "Pull",
    "RelayedAck",
    "Reply",
    "Request",
    "Rows",
    "Seen",
    "Sums",
    "Taken",
    "Terms",
    "Welcome",
]

KNOWS_AGE: Final = 1
"""A bit of `Hello.capabilities`: the sender understands `Age`."""

CAPABILITIES: Final = KNOWS_AGE
"""The capabilities of this release."""

ANYBODY: Final = NodeId("0" * 32)
"""The destination of a HELLO: any node that listens at the endpoint."""


@light
class Header:
    """The first bytes of every frame."""

    cluster: bytes  # 8 bytes: a hash of the cluster's name
    sender: NodeId
    to: NodeId  # ANYBODY in a HELLO
    link: int  # increases with every connection that the sender makes, to any node
    seq: int  # 0, 1, 2, ... on that link
    published: int = 0  # unconfirmed publications sent to `to` before this frame, on all links


@light
class NodeInfo:
    """A node's description of itself. The higher incarnation wins."""

    node: NodeId
    name: str
    endpoint: str
    incarnation: int
    scopes: tuple[str, ...]  # its open scopes, sorted


class Opinion(IntEnum):
    """One node's view of another node's state. Other nodes treat it as indirect information."""

    ALIVE = 0
    SUSPECT = 1
    DOWN = 2


# ---------------------------------------------------------------- introduction


@light
class Hello:
    """The first message on every connection. The receiver answers to `info.endpoint`."""

    info: NodeInfo
    nonce: int
    capabilities: int = 0  # bit set: features that the sender supports beyond the first release


@light
class Welcome:
    """Answers a HELLO with its nonce, the sender's own nonce for this link, and known nodes."""

    echo: int
    nonce: int
    info: NodeInfo
    known: tuple[NodeInfo, ...] = ()


@light
class Echo:
    """Third step of the introduction: returns the receiver's nonce to prove that its link works."""

    echo: int


@light
class Goodbye:
    """The sender shuts down. Final; no node can send this on behalf of another."""


# ---------------------------------------------------------------- failure detection


@light
class Probe:
    """SWIM's ping, with piggybacked node info."""

    nonce: int
    infos: tuple[NodeInfo, ...] = ()


@light
class Ack:
    """Answers a `Probe` with its nonce and the sender's node info."""

    nonce: int
    info: NodeInfo


@light
class ProbeFor:
    """SWIM's ping-req: asks the receiver to probe `target`, or to relay the request further.

    `through` lists the nodes that the request passed before its sender, earliest first. None of
    them is asked again, and at most `RELAYS_MAX` nodes relay a request.
    """

    nonce: int
    target: NodeId
    through: tuple[NodeId, ...] = ()


@light
class RelayedAck:
    """The result of a `ProbeFor`.

    `info` is the target's node info, or None if the target did not answer in time. `refused` means
    that the target's endpoint has just refused a connection from the sender.
    """

    nonce: int
    target: NodeId
    info: NodeInfo | None
    refused: bool = False


@light
class Facts:
    """Info on nodes that the sender considers alive. The receiver verifies unknown nodes itself."""

    infos: tuple[NodeInfo, ...]


@light
class Departed:
    """Up to `RELAYS_MAX` nodes that sent GOODBYE, for a peer that may have missed it."""

    nodes: tuple[NodeId, ...]


@light
class Accuse:
    """The sender considers `target` suspect or down. Only the target can refute this."""

    target: NodeId
    incarnation: int
    opinion: Opinion


@light
class Taken:
    """Flow control: the sender has processed the frames of the receiver's `link` up to `seq`.

    Sent after a number of bytes and not after each frame, so idle nodes exchange none.
    """

    link: int
    seq: int


# ---------------------------------------------------------------- anti-entropy, per scope


@light
class Deltas:
    """Membership changes: pushed to every live peer of the scope, or the answer to a `Pull`."""

    scope: str
    deltas: tuple[Delta, ...]
    answers: int = 0  # the id of the Pull; 0: a push
    more: bool = False  # further frames of that answer follow this one


@light
class DigestEntry:
    """A summary of one owner: sequence numbers seen, and count and hash of live memberships."""

    owner: NodeId
    ranges: Ranges
    count: int
    sum: int


@light
class Rows:
    """A gossip round: the root hash over alive and suspect nodes, and digest entries if needed.

    If `rows` is None, a receiver with a different root hash answers with its digest entries. The
    initiator chooses `stamp`, and the reply repeats it.
    """

    scope: str
    root: int
    rows: tuple[DigestEntry, ...] | None
    reply: bool
    stamp: int = 0  # not 0: reply with digest entries even if the root hashes are equal


@light
class Pull:
    """Requests sequence numbers that the receiver has and the sender lacks. Always answered."""

    scope: str
    owner: NodeId
    ranges: Ranges
    id: int


@light
class Sums:
    """Hashes per segment of 4096 sequence numbers, to locate a difference in a large set."""

    scope: str
    owner: NodeId
    ranges: Ranges
    sums: tuple[int, ...]  # one hash for each segment that `ranges` touch, in ascending order


@light
class Live:
    """A delta without entries: within `ranges`, exactly `seqs` (seq -> version) are live."""

    scope: str
    owner: NodeId
    ranges: Ranges
    seqs: dict[int, int]


@light
class Ask:
    """Asks whether the receiver has seen all of `writes`."""

    scope: str
    id: int
    writes: tuple[Writes, ...]


@light
class Seen:
    """Answers the `Ask` with this `id`: yes, or not yet."""

    scope: str
    id: int
    seen: bool


# ---------------------------------------------------------------- sharded scopes


@light
class Marks:
    """The sender's interest marks that changed after version `since`.

    If `since` is 0, `present` lists all marks. See `crdt/marks.py`.
    """

    scope: str
    since: int
    version: int
    present: bytes  # 4 bytes per mark
    absent: bytes = b""


@light
class Follow:
    """Subscribes to the receiver's members of a channel. Always answered; renewed periodically."""

    scope: str
    channel: str
    row: DigestEntry  # what the sender knows of the receiver's members in that channel
    groups_only: bool = False


@light
class Members:
    """The sender's live memberships in one channel, complete within the ranges of `delta`."""

    scope: str
    channel: str
    delta: Delta
    list_end: int = 0  # in each part of a list, where the ranges of the list end; 0 in an update


# ---------------------------------------------------------------- application messages


@light
class Publication:
    """A message to every member of a channel that the receiving node owns."""

    scope: str
    channel: str
    payload: bytes
    sender: str = ""  # a client id of the sending node, or ''
    headers: dict[str, str] = field(default_factory=dict)
    exclude: tuple[NodeId, str] | None = None  # the one member that does not get it
    after: tuple[Delta, ...] = ()  # membership changes that the receiver must merge first


@light
class Publications:
    """Consecutive publications to one channel that have only a payload each."""

    scope: str
    channel: str
    payloads: tuple[bytes, ...]  # 1 to `CHUNK` items


@light
class Age:
    """The age and the age limit of the publications that follow in this frame.

    Sent only to peers with `KNOWS_AGE`, and only if the publications waited 10 ms or can expire.
    """

    waited_ms: int  # in the queues of the sender
    max_ms: int  # older publications are dropped; 0: no limit


# ---------------------------------------------------------------- chunking


@light
class Chunk:
    """A part of a record that is too long for one frame.

    `data` starts at offset `at` of a record of `size` bytes. The chunks of a record are sent in
    order on one link, and only urgent records such as probes go between them.
    """

    id: int  # counts the chunked records of the link
    size: int
    at: int
    data: bytes


Message = (
    Hello
    | Welcome
    | Echo
    | Goodbye
    | Probe
    | Ack
    | ProbeFor
    | RelayedAck
    | Facts
    | Accuse
    | Departed
    | Taken
    | Deltas
    | Rows
    | Pull
    | Sums
    | Live
    | Ask
    | Seen
    | Marks
    | Follow
    | Members
    | Publication
    | Publications
    | Age
    | Chunk
    | Addressed
    | Request
    | Reply
    | Invite
    | Terms
    | Answers
)


@light
class Frame:
    """A received header and its messages, all validated."""

    header: Header
    messages: tuple[Message, ...]
    part: int = 0  # not on the wire: which slice of a frame the driver cut up (links/slicing.py)
