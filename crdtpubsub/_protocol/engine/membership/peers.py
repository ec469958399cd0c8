"""What this node knows of each peer. `TRANSITIONS` is the state machine of a peer.

The state DOWN is what the docs call *hidden*: member lists omit the peer's members, but nothing is
deleted. An ALIVE or SUSPECT peer is *visible*, which the code also calls `up`.

Failure detection follows SWIM: a node *probes* a peer, which
answers with an *ack*. Without an ack, the node asks *helpers* to probe the peer and to *relay* its
ack. If that fails too, the node *accuses* the peer, which *refutes* that with a higher incarnation.

A frame is *fresh* unless a newer one of its sender has arrived before it. Times are those of
`LocalClock`, which omits this node's pauses, unless they are marked as monotonic.
"""

from collections.abc import Mapping
from enum import Enum, StrEnum, auto
from ipaddress import ip_address
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct, field

from crdtpubsub._crdt.marks import GROUPS, mark_of, read_marks
from crdtpubsub._protocol.engine.membership.allowance import Allowance, TransferAllowance
from crdtpubsub._protocol.wire.messages import (
    HAS_PIPE,
    NAMES_STATE_DIR,
    VIEW_INCOMPLETE,
    NodeInfo,
    ProcessInfo,
    Welcome,
)
from crdtpubsub.names import NodeId, is_via


class PeerState(StrEnum):
    """This node's local view of a peer. Every state except LEFT is reversible."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DOWN = "down"  # hidden
    LEFT = "left"  # it has said goodbye


class PeerEvent(StrEnum):
    """An input to the peer state machine."""

    VERIFIED = "verified"  # the peer acknowledged a message, directly or through a relay
    HEARD = "heard"  # a fresh frame from the peer arrived, or news of a higher incarnation
    PROBE_FAILED = "probe failed"  # neither direct nor indirect probes were answered
    REFUSED = "refused"  # the link broke and the reconnect was refused
    ABSENT = "absent"  # the broker has no subscriber at the peer's address
    EXPIRED = "expired"  # a suspicion ran out
    CUT_OFF = "cut off"  # this node has lacked the broker for `Config.resume_s`
    REFUSED_TWICE = "refused twice"  # another node was refused too, or none is left to ask
    REPLACED = "replaced"  # another process answered at the peer's endpoint
    GOODBYE = "goodbye"


TRANSITIONS: Final[Mapping[PeerState, Mapping[PeerEvent, PeerState]]] = {
    PeerState.ALIVE: {
        PeerEvent.VERIFIED: PeerState.ALIVE,
        PeerEvent.PROBE_FAILED: PeerState.SUSPECT,
        PeerEvent.REFUSED: PeerState.SUSPECT,
        PeerEvent.ABSENT: PeerState.SUSPECT,
        PeerEvent.CUT_OFF: PeerState.DOWN,
        PeerEvent.REFUSED_TWICE: PeerState.DOWN,
        PeerEvent.REPLACED: PeerState.DOWN,
        PeerEvent.GOODBYE: PeerState.LEFT,
    },
    PeerState.SUSPECT: {
        PeerEvent.VERIFIED: PeerState.ALIVE,
        PeerEvent.HEARD: PeerState.ALIVE,
        PeerEvent.EXPIRED: PeerState.DOWN,
        PeerEvent.CUT_OFF: PeerState.DOWN,
        PeerEvent.REFUSED_TWICE: PeerState.DOWN,
        PeerEvent.REPLACED: PeerState.DOWN,
        PeerEvent.GOODBYE: PeerState.LEFT,
    },
    PeerState.DOWN: {PeerEvent.VERIFIED: PeerState.ALIVE, PeerEvent.GOODBYE: PeerState.LEFT},
    PeerState.LEFT: {},  # final; a restarted process has a new node id
}
"""docs/dev/protocol.md draws this table; tests/project/test_protocol.py keeps the drawing true."""

ENDINGS: Final = (PeerEvent.REFUSED_TWICE, PeerEvent.REPLACED, PeerEvent.GOODBYE)
"""The events which show that a peer's process has ended. After the others it may reconnect."""

BACKOFF_CYCLES_MAX: Final = 8
"""The longest pause between two PROBE frames to one peer, in probe intervals."""

OLDER_ACKS_MAX: Final = 2
"""The number of consecutive acks with a lower incarnation that override the stored node info."""

RECHECK_S: Final = 1.0
"""A down peer that a reporter names is probed through that reporter at most this often."""


class PeerView(Enum):
    """The state of a peer's own view of the cluster, as its first WELCOME reported it."""

    COMPLETE = auto()
    STARTING = auto()  # the peer logs its messages, and replays them to the nodes that it finds
    NOT_REPORTED = auto()  # a peer that was admitted through a relay


class Admitted(Struct):
    """How a peer was admitted."""

    number: int  # counted from 1
    view: PeerView = PeerView.NOT_REPORTED
    # The peer may have had members before this node learned of it, and so may need this node's
    # earlier messages. It gets the replay log, or a gap.
    preexisting: bool = False


class WelcomeGroups(NamedTuple):
    """The channels that have queue groups, according to the WELCOME on a peer's latest link."""

    marks: bytes = b""  # a 4-byte hash of each of these channels
    asked_at: float = -inf  # monotonic: when this node sent the HELLO that the WELCOME answers

    def rules_out(self, channel: str, published_at: float) -> bool:
        """Return True if the marks prove that no queue group on the peer needs a message.

        That requires marks that lack the channel, and a message that was published before the
        HELLO. The marks may be outdated for a later message, as in this race:

            1. This node sends its HELLO, at `asked_at`.
            2. The peer sends its WELCOME, whose marks lack the channel.
            3. A worker subscribes on the peer. The peer has not admitted this node yet, so
               `subscribe` returns without waiting for this node.

        The worker must get a message that is published after step 3. This node knows only that
        step 3 cannot precede step 1.
        """
        if published_at >= self.asked_at:
            return False
        return not self.marks or mark_of(channel, GROUPS) not in read_marks(self.marks)


class Probes(Struct):
    """The probes of one peer."""

    began_at: float = -inf
    heard: bool = False  # a fresh frame has arrived since `began_at`
    # None again once the peer answers, or a partition is ruled out as the cause.
    failed_at: float | None = None
    backoff_s: float = 0.0  # the pause between PROBE frames; doubles with each until a direct ack
    backoff_until: float = -inf

    @property
    def awaits_ack(self) -> bool:
        """Whether a PROBE frame was sent since the last direct ack."""
        return self.backoff_s > 0

    def take_failed_at(self) -> float | None:
        since, self.failed_at = self.failed_at, None
        return since

    def on_began(self, now: float) -> None:
        self.began_at = now
        self.heard = False

    def excuse(self) -> None:
        """Let the probe in flight cause no suspicion if it fails."""
        self.heard = True

    def on_connection_accepted(self) -> None:
        """The peer's host is reachable, so the failed probe suggests no partition."""
        self.failed_at = None


class RelayedAcks(Struct):
    """The acks of a peer that came through other nodes."""

    count: int = 0  # relayed acks since the last direct ack
    since: float = 0.0  # when the first of these acks arrived
    helper: NodeId | None = None  # the node that relayed the latest ack
    # An ack was relayed while this node had no link, so the peer runs but is out of reach. If it
    # refuses this node's connections, the cause is then a firewall, and not a crash.
    suggests_firewall: bool = False


class Accusations(Struct):
    """The suspicions and refutations of a peer."""

    suspected_at: float = -inf  # monotonic: when this node last began to suspect the peer
    accused_incarnation: int | None = None  # None once refuted
    rumoured_incarnation: int = 0  # the peer's highest that other nodes have reported


class Cooldown(Struct):
    """Limits the rate of one action."""

    began_at: float = -inf

    def is_over(self, now: float, length_s: float) -> bool:
        return now - self.began_at >= length_s

    def begin(self, now: float) -> None:
        self.began_at = now


class Cooldowns(Struct):
    """The rate-limited actions of this node towards a peer."""

    speculative_dial: Cooldown = field(default_factory=Cooldown)
    reconnect: Cooldown = field(default_factory=Cooldown)
    misdirected_hello: Cooldown = field(default_factory=Cooldown)
    gap_digest: Cooldown = field(default_factory=Cooldown)
    refutation: Cooldown = field(default_factory=Cooldown)


class KnownPeer(Struct):
    """An admitted node: one that has answered this node, directly or through a relay."""

    node: NodeId
    info: NodeInfo
    admitted: Admitted
    state: PeerState = PeerState.ALIVE
    process: ProcessInfo | None = None  # from its WELCOME
    names_state_dir: bool = False  # the same
    # Monotonic. `Engine` writes it, `probing.heard` and `probing.failed_at` for each fresh
    # frame: a method would add a call to every message.
    heard_at: float = -inf
    _older_acks: int = 0

    # The link to the peer's endpoint.
    linked: bool = False  # the link is up, and bound to the peer
    # False once it has had a link, was admitted through a relay, or reconnected after a purge.
    is_first_meeting: bool = True
    lagging: bool = False  # its outbox has dropped gossip
    unlinked_at: float = 0.0  # when the link last broke
    _has_lost_link: bool = False  # it had a link, and has none now
    may_have_pipe: bool = True  # until its WELCOME, which a peer linked by an ECHO may never send
    groups: WelcomeGroups = field(default_factory=WelcomeGroups)

    # Why the peer is suspect or down.
    down_since: float = 0.0
    # The nodes whose connection attempts the peer has refused since its last ack.
    refused_by: set[NodeId] = field(default_factory=set)
    ended: bool = False  # the process is gone: it refuses connections, left, or was replaced
    replaced: bool = False  # another process answers at its endpoint
    # The peer or this node has lost the broker, and the peer has shown no sign of life since then.
    off_broker: bool = False
    gap_owed: bool = False  # when it reconnects, tell it that it may have missed messages

    probing: Probes = field(default_factory=Probes)
    relayed: RelayedAcks = field(default_factory=RelayedAcks)
    accusations: Accusations = field(default_factory=Accusations)
    cooldowns: Cooldowns = field(default_factory=Cooldowns)
    rechecked_at: dict[NodeId, float] = field(default_factory=dict)  # by reporter
    allowance: Allowance = field(default_factory=Allowance)
    transfer_allowance: TransferAllowance = field(default_factory=TransferAllowance)

    @property
    def name(self) -> str:
        return self.info.name

    @property
    def endpoint(self) -> str:
        return self.info.endpoint

    @property
    def incarnation(self) -> int:
        """The highest incarnation that this node has heard of."""
        return max(self.info.incarnation, self.accusations.rumoured_incarnation)

    @property
    def up(self) -> bool:
        """Whether the peer is alive or suspect, so that its members are visible."""
        return self.state is PeerState.ALIVE or self.state is PeerState.SUSPECT

    @property
    def is_healthy(self) -> bool:
        """Whether the peer is alive, linked and answers directly. Timers skip such a peer."""
        return self.state is PeerState.ALIVE and self.linked and not self.relayed.count

    @property
    def is_cut_off(self) -> bool:
        """Whether the peer is hidden, or has lost its link and answers only through others."""
        return not self.up or (self._has_lost_link and self.relayed.count > 0)

    @property
    def only_relayed(self) -> bool:
        """Whether the peer is visible and linked, but its latest acks came through others."""
        # One indirect ack proves little: in mid-handshake, a peer may not answer directly yet.
        return self.relayed.count >= 2 and self.linked and self.up

    @property
    def has_had_link(self) -> bool:
        """False for a peer that is known only through a relay, and may never accept a link."""
        return self.linked or self._has_lost_link

    @property
    def is_accused(self) -> bool:
        return self.accusations.accused_incarnation is not None

    def reserve_probe(self, now: float, interval_s: float) -> bool:
        """Return whether a PROBE frame may be sent now; if so, double the pause before the next.

        A probe on a working link is not lost, so more probes only add to the backlog of a slow
        peer. In a large cluster they would keep that peer from ever catching up.
        """
        probing = self.probing
        if not self.linked or now < probing.backoff_until:
            return False
        doubled_s = max(2 * probing.backoff_s, interval_s)
        probing.backoff_s = min(doubled_s, BACKOFF_CYCLES_MAX * interval_s)
        probing.backoff_until = now + probing.backoff_s
        return True

    def reserve_recheck(self, reporter: NodeId, now: float) -> bool:
        """Return whether to probe a down peer through a node that has just named it as alive."""
        # If the peer has only just gone down, the reporter may not have noticed yet.
        since = max(self.down_since, self.rechecked_at.get(reporter, -inf))
        if self.state is not PeerState.DOWN or now - since <= RECHECK_S:
            return False
        self.rechecked_at[reporter] = now
        return True

    # ---------------------------------------------------------------- state

    def apply(self, event: PeerEvent) -> bool:
        """Apply `event` according to `TRANSITIONS`; return whether the state changed."""
        before = self.state
        self.state = TRANSITIONS[before].get(event, before)
        return self.state is not before

    def on_state_changed(self, event: PeerEvent, now: float, monotonic: float) -> None:
        if event is PeerEvent.PROBE_FAILED:
            may_be_partitioned = not is_local(self.endpoint)
            self.probing.failed_at = now if may_be_partitioned else None
        if self.state is PeerState.ALIVE:
            self.probing.failed_at = None
        elif self.state is PeerState.SUSPECT:
            self.accusations.suspected_at = monotonic
        elif self.state is PeerState.DOWN:
            self.down_since = now

    def postpone_gap(self, *, is_brokered: bool) -> bool:
        """Return whether the gap of a peer that was just hidden waits until the peer returns.

        Behind a broker, the fault may be this node's own dead connection, which cancels the gap.
        There is no such doubt if one of the two is known to have lost the broker.
        """
        self.gap_owed = is_brokered and not self.off_broker
        return self.gap_owed

    def cancel_gap(self) -> None:
        self.gap_owed = False

    # ---------------------------------------------------------------- admission

    def on_first_welcome(self, welcome: Welcome) -> None:
        self.on_welcome(welcome)
        is_starting = welcome.flags & VIEW_INCOMPLETE
        self.admitted.view = PeerView.STARTING if is_starting else PeerView.COMPLETE

    def on_welcome(self, welcome: Welcome) -> None:
        self.process = welcome.process or self.process
        self.may_have_pipe = bool(welcome.flags & HAS_PIPE)
        self.names_state_dir = bool(welcome.flags & NAMES_STATE_DIR)

    def on_found_preexisting(self) -> None:
        self.admitted.preexisting = True

    def on_admitted_through_relay(self) -> None:
        self.is_first_meeting = False  # so the nodes compare digests on their first link

    def on_restored(self, now: float) -> None:
        """Start as a hidden peer that this node has met before, and had purged."""
        self.state = PeerState.DOWN
        self.down_since = now
        self.is_first_meeting = False

    def adopt(self, info: NodeInfo) -> None:
        self.info = info

    # ---------------------------------------------------------------- link

    def on_linked(self, groups: WelcomeGroups | None) -> None:
        self.linked = True
        self._has_lost_link = False
        self.relayed.suggests_firewall = False
        if groups is not None:
            self.groups = groups

    def on_unlinked(self, now: float) -> None:
        self.linked = False
        self._has_lost_link = True
        self.unlinked_at = now

    def on_link_change_handled(self) -> None:
        """Replication has sent what a new link needs, or has given up the old one."""
        if self.linked:
            self.is_first_meeting = False
        self.lagging = False

    def on_backlog(self, *, lagging: bool) -> bool:
        """Record that the outbox has dropped gossip, or has drained; return if that is news."""
        is_news = lagging != self.lagging
        self.lagging = lagging
        return is_news

    # ---------------------------------------------------------------- signs of life

    def on_ack(self, now: float, relayed_by: NodeId | None) -> None:
        """Withdraw the evidence against the peer."""
        self.refused_by.clear()
        self.ended = False
        self.off_broker = False
        relayed = self.relayed
        if relayed_by is None:
            self.replaced = False  # only a direct ack shows who answers at the endpoint
            relayed.count = 0
            self.probing.backoff_s = 0.0
            self.probing.backoff_until = -inf
            return
        if not relayed.count:
            relayed.since = now
        relayed.count += 1
        relayed.helper = relayed_by
        if not self.linked:
            relayed.suggests_firewall = True

    def on_incarnation_confirmed(self) -> None:
        self._older_acks = 0

    def on_older_ack(self) -> bool:
        """Count an ack with a lower incarnation; return whether `info` must have been forged."""
        self._older_acks += 1
        if self._older_acks < OLDER_ACKS_MAX:
            return False
        self._older_acks = 0
        self.accusations.rumoured_incarnation = 0  # what other nodes reported may be forged too
        return True

    def on_incarnation_rumoured(self, incarnation: int) -> None:
        self.accusations.rumoured_incarnation = incarnation

    def on_refuted(self) -> None:
        self.accusations.accused_incarnation = None

    def on_sign_of_life(self) -> None:
        self.off_broker = False

    def on_own_outage(self) -> None:
        """Withdraw the evidence that this node's loss of the broker may have caused."""
        self.probing.excuse()
        self.probing.backoff_s = 0.0
        self.probing.backoff_until = -inf
        if self.state is PeerState.SUSPECT:
            self.off_broker = False  # the broker may have been failing already

    # ---------------------------------------------------------------- signs of failure

    def on_accused(self) -> None:
        self.accusations.accused_incarnation = self.incarnation

    def on_refused(self, dialler: NodeId) -> None:
        self.refused_by.add(dialler)

    def on_off_broker(self) -> None:
        self.off_broker = True
        self.probing.failed_at = None  # explained, so it suggests no partition

    def on_replaced(self) -> None:
        self.replaced = True

    def on_ended(self) -> bool:
        """Record that the peer's process is gone; return whether that is news of a crash."""
        is_new_crash = not self.ended and self.state is not PeerState.LEFT
        self.ended = True
        return is_new_crash

    def forget_reports_by(self, reporter: NodeId) -> None:
        self.refused_by.discard(reporter)
        self.rechecked_at.pop(reporter, None)


class UnverifiedPeer(Struct):
    """A node known from gossip that has not answered this node yet."""

    node: NodeId
    info: NodeInfo | None  # None if only its id is known, or its endpoint may not be dialled
    reported_by: NodeId | None
    probe_at: float  # infinite until its turn to be dialled
    unanswered_probes: int = 0
    refused: bool = False

    @property
    def undialled(self) -> bool:
        """Whether this node's dial waits for other dials to finish. No probe is due until then."""
        return self.probe_at == inf

    def is_overdue(self, now: float) -> bool:
        return not self.refused and (self.unanswered_probes > 0 or now >= self.probe_at)

    def occupies_dial(self, now: float) -> bool:
        return now < self.probe_at and not (
            self.undialled or self.unanswered_probes or self.refused
        )

    def on_endpoint_learned(self, info: NodeInfo) -> None:
        self.info = info
        self.probe_at = inf
        self.unanswered_probes = 0

    def on_dialled(self, answer_due_at: float) -> None:
        self.probe_at = answer_due_at

    def on_probed(self, answer_due_at: float) -> None:
        self.unanswered_probes += 1
        self.probe_at = answer_due_at

    def on_refused(self, endpoint: str) -> None:
        if self.info is not None and self.info.endpoint == endpoint:
            self.refused = True


class Directory:
    """An index of peers by endpoint and by name. Neither key is unique."""

    __slots__ = ("_at", "_named")

    def __init__(self) -> None:
        self._at: dict[str, tuple[NodeId, ...]] = {}
        self._named: dict[str, tuple[NodeId, ...]] = {}

    def at(self, endpoint: str) -> tuple[NodeId, ...]:
        return self._at.get(endpoint, ())

    def named(self, name: str) -> tuple[NodeId, ...]:
        return self._named.get(name, ())

    def put(self, info: NodeInfo) -> None:
        self._at[info.endpoint] = (*self.at(info.endpoint), info.node)
        self._named[info.name] = (*self.named(info.name), info.node)

    def drop(self, info: NodeInfo) -> None:
        for index, key in ((self._at, info.endpoint), (self._named, info.name)):
            others = [node_id for node_id in index.get(key, ()) if node_id != info.node]
            if others:
                index[key] = tuple(others)
            else:
                index.pop(key, None)  # may be missing after an interrupt


def is_same_host(one: str, other: str) -> bool:
    return without_port(one) == without_port(other) or (is_local(one) and is_local(other))


def without_port(endpoint: str) -> str:
    before_port, _, _ = endpoint.rpartition(":")
    return before_port


def is_local(endpoint: str) -> bool:
    """Return whether `endpoint` always means the local machine: loopback, ipc or unspecified.

    Non-standard numeric hosts (`127.1`, `0x7f000001`) count as local: resolvers accept them, and no
    honest node advertises one. A host name may resolve to anything.
    """
    if not endpoint.startswith("tcp://"):
        return not is_via(endpoint)  # ipc:// is local; via:// leads through the broker
    host = without_port(endpoint.removeprefix("tcp://")).strip("[]").lower()
    host, _, _ = host.partition("%")  # drop the zone of an IPv6 address
    try:
        address = ip_address(host)
    except ValueError:  # a host name, or a non-standard numeric host
        _, _, last_label = host.rstrip(".").rpartition(".")
        if not last_label or last_label[0].isdigit():
            return True
        return last_label in ("localhost", "localdomain", "*")
    mapped = getattr(address, "ipv4_mapped", None)  # 127.0.0.1 for ::ffff:127.0.0.1
    address = address if mapped is None else mapped
    return address.is_loopback or address.is_unspecified
