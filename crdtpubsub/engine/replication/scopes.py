"""One open scope: a set, its gossip, its routes. A shard would be one more of these."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from crdtpubsub.crdt import token as tokens
from crdtpubsub.crdt.delta import Delta
from crdtpubsub.crdt.intervals import Ranges, difference, from_seqs
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.crdt.owner import Listing
from crdtpubsub.crdt.token import Writes
from crdtpubsub.engine.effects import Deliver, DeliverRun
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.peers import Peer, PeerState
from crdtpubsub.engine.messaging.queue_groups import Grade, Turns, in_turn
from crdtpubsub.engine.messaging.routes import Router
from crdtpubsub.engine.replication.antientropy import AntiEntropy
from crdtpubsub.engine.replication.ledger import Ledger
from crdtpubsub.engine.rng import Rng
from crdtpubsub.errors import ClosedError, ConfigError
from crdtpubsub.names import NodeId
from crdtpubsub.wire.limits import SCOPES_MAX
from crdtpubsub.wire.messages import Addressed, Publication, Publications

__all__ = ["OpenScopes", "ScopeState", "take_run"]

SKIP_INTERVAL_S = 1.0

LARGE: Final = 1_000_000
"""Memberships of one scope: with more, 130 MB on each node, it had better be sharded."""


def _grade_of(cluster: Cluster, owner: NodeId) -> Grade:
    """As far as links tell."""
    if owner == cluster.me.node:
        return Grade.GOOD
    peer = cluster.peers.get(owner)
    if peer is None or not peer.linked:
        return Grade.UNLINKED
    doubtful = peer.lagging or peer.state is not PeerState.ALIVE
    return Grade.DOUBTFUL if doubtful else Grade.GOOD


class ScopeState:
    """An overlay this node takes part in."""

    def __init__(self, scope: str, members: MemberSet, cluster: Cluster, rng: Rng) -> None:
        self.scope = scope
        self.members = members
        self.gossip = AntiEntropy(scope, members, cluster.config, rng, cluster.count)
        turns = Turns(rng, partial(_grade_of, cluster))
        self.router = Router(members, cluster.listed, cluster.link_of, turns)
        self.ledger = Ledger()
        # Births of mine that neither the ledger nor the next push knows yet, see `settle`: the
        # first of those minted, or 0, and those that my clients ended themselves.
        self.fresh = 0
        self.ended: list[int] = []
        self.flush_at = float("-inf")
        self.departed: Listing | None = None  # the members of this node when it began to drain
        self._is_large = False
        self._cluster = cluster
        self._skipped_at = float("-inf")  # when births that others claim were last passed over
        self.equal_stamp: dict[NodeId, int] = {}  # peer -> the last AskRows it answered equally

    def shares(self, peer: Peer) -> bool:
        """Whether that peer takes part, and holds all members."""
        return self.scope in peer.info.scopes

    def full_nodes(self, peers: Iterable[Peer]) -> list[NodeId]:
        """Those of these peers."""
        scope = self.scope
        return [peer.node for peer in peers if scope in peer.info.scopes]

    def others(self) -> Sequence[NodeId]:
        """Linked peers that take part, and hold no members of others."""
        return ()

    def concerned(self) -> Sequence[NodeId]:
        """Those of the `others` that must get what is pending, too."""
        return ()

    def pushed(self, now: float) -> None:
        """What was pending has been told to full nodes."""

    def tell(self, now: float) -> None:
        """Tell `others` at once what they may not know."""

    def say_versions(self, peer: NodeId) -> None:
        """Say `Rows` to one of the `others`."""

    def ask_rows(self, stamp: int, since: int, now: float) -> None:
        """Ask `others` that have not answered since that stamp whether they know all of mine."""

    def seen(self, writes: tuple[Writes, ...]) -> bool:
        """Whether this node knows all of that."""
        return tokens.seen(writes, self.members)

    def token(self) -> tuple[Writes, ...] | None:
        """All that some peer may not know; None if that is more than a token can say."""
        self.settle()
        if self.ledger.full:
            return None
        return self.ledger.token(self.members.me, self.members.next_seq)

    def top(self, owner: NodeId) -> int:
        """`Writes.top` for one membership of that owner: which others a peer must know, too."""
        del owner
        return 1

    def wrote(self, owner: NodeId, seqs: Ranges, *, removed: bool = False) -> None:
        """I have joined, updated or removed these; a token shall say so."""
        if seqs:
            version = 0 if removed else self.members.live(owner, seqs)[1].get(seqs[0], 0)
            self.ledger.wrote(owner, seqs, removed=removed, version=version)

    def settle(self) -> None:
        """Joins and leaves in a row are noted as one. Twice does no harm.

        The first of them is told to `gossip` when it is made: something is pending.
        """
        me = self.members.me
        if self.fresh:
            ranges: Ranges = (self.fresh, self.members.next_seq)
            if ranges[0] < ranges[1]:
                self.gossip.push(me, ranges)
                self.ledger.wrote(me, ranges, removed=False, version=0)
            self.fresh = 0
        if self.ended:
            ranges = from_seqs(self.ended)
            self.gossip.push(me, ranges)
            self.ledger.wrote(me, ranges, removed=True, version=0)
            self.ended = []

    def agreed(self, peer: NodeId, peers: Iterable[Peer], covered: Sequence[NodeId]) -> None:
        """That peer has all that I wrote of the lives covered."""
        self.settle()
        if self.ledger:
            held = [p.node for p in peers if self.scope in p.info.scopes]
            node_ids = [*covered, *[x for x in self.ledger.owners() if not self.members.holds(x)]]
            self.ledger.equal(peer, held, node_ids)

    def observed(self, channel: str) -> list[tuple[NodeId, Ranges]]:
        """The births of a channel by owner, of down ones too, sorted."""
        return [
            (owner, from_seqs(clients.values()))
            for owner, clients in sorted(self.members.by_owner(channel).items())
        ]

    def beyond(self, delta: Delta, members_max: int) -> bool:
        """Whether its owner has as many members here as it may, and `delta` would add some."""
        members, owner = self.members, delta.owner
        if not delta.entries or not members.holds(owner) or members.size(owner) < members_max:
            return False
        return bool(difference(delta.ranges, members.seen(owner)))  # else updates and removals

    def clients_for(self, publication: Publication | Publications | Addressed) -> tuple[str, ...]:
        """My clients that it is for; of a queue group one, in the order to try them."""
        me, channel = self.members.me, publication.channel
        if isinstance(publication, Addressed) and publication.group:
            mine = in_turn(
                dict(self.router.route(channel).mine).get(publication.group, ()), publication.client
            )
            owner, but = publication.exclude or ("", None)
            if owner != me:  # nearly always: there may be thousands
                return mine
            return tuple([client for client in mine if client != but])
        if isinstance(publication, Addressed) and (client := publication.client):
            if channel and client not in self.members.clients(me, channel):
                return ()
            return (client,)  # whether a client that need not be a member exists, its driver knows
        if isinstance(publication, Publications):
            return self.router.route(channel).clients
        owner, member = publication.exclude or ("", None)
        return self.router.local(channel, member if owner == me else None)

    def receivers(self, publication: Publication | Publications | Addressed) -> tuple[str, ...]:
        """Return `clients_for`, and while this node drains those that have just left.

        A peer that does not know yet that they left has sent the message to nobody else.
        """
        if self.departed is None:
            return self.clients_for(publication)
        group = client = ""
        if isinstance(publication, Addressed):
            group, client = publication.group, publication.client
        rows = self.departed.of(publication.channel)
        found = [who for _, who, _, extra in rows if extra[1] == group or who == client]
        if group:
            return in_turn(tuple(found), client)
        return (client,) if client in found else () if client else tuple(found)

    def weigh(self) -> None:
        """Report, once, that this scope has become too large to be held by each of its nodes."""
        if not self._is_large and self.members.total() > LARGE:
            self._is_large = True
            about = (
                f"scope {self.scope!r} has more than {LARGE:,} memberships, and each of its nodes "
                "holds all of them; open it with sharded=True"
            )
            self._cluster.noted("scope_large", about, whom=self.scope)

    def told_lies(self, beyond: int, sender: NodeId, now: float) -> None:
        """Somebody holds births of mine that I never minted: mint none of them, and say so.

        Else what I join next would be taken for removed there. Once a second: a liar cannot use
        up the numbers, and an honest node that was lied to says it again.
        """
        about = f"node {sender} knows {beyond - 1} joins of this node, which has made fewer"
        self._cluster.noted("claimed", about, whom=sender)
        if now - self._skipped_at >= SKIP_INTERVAL_S:
            self._skipped_at = now
            self._cluster.count("births_skipped")
            self.gossip.push(self.members.me, self.members.skip(beyond))


def take_run(
    scopes: OpenScopes,
    cluster: Cluster,
    run: Publications | Sequence[Publication],
    sender: NodeId,
    *,
    late: bool,
) -> None:
    """Publications in a row to one channel: nearly all that comes where much is said."""
    first: Publication | Publications
    if isinstance(run, Publications):
        first, count = run, len(run.payloads)
    else:
        first, count = run[0], len(run)
    if sender not in cluster.peers:
        cluster.counters["from_stranger"] += count
        return
    state = None if late else scopes.get(first.scope)
    clients = () if state is None else state.receivers(first)
    age = cluster.inbound.ages.get(sender)
    if not clients:
        cluster.counters["publications_late" if late else "publications_nobody"] += count
    elif isinstance(run, Publications):
        cluster.out.append(DeliverRun(sender, run.channel, run.payloads, clients, (), age))
    elif count == 1:
        cluster.out.append(Deliver(sender, run[0], clients, age))
    else:
        payloads, headers = [p.payload for p in run], [p.headers for p in run]
        channel = run[0].channel
        cluster.out.append(DeliverRun(sender, channel, payloads, clients, headers, age))


class OpenScopes(dict[str, ScopeState]):
    """The open ones by name. Who names another in a local call is told so."""

    def check_room(self, scope: str, sharded: int) -> None:
        """Raise if one more would not fit into what a life says of itself.

        Of all, this one included, so many are sharded, and have two names there.
        """
        if len(self) + sharded >= SCOPES_MAX:
            raise ConfigError(
                f"a node can have {SCOPES_MAX} open scopes, and a sharded one counts as two; close "
                f"one to open {scope!r}"
            )

    def __missing__(self, scope: str) -> ScopeState:
        raise ClosedError(f"scope {scope!r} is not open on this node; open it with node.scope()")
