"""A sharded scope: a node tells others in which channels it has members, and not who they are.

Nodes that have the scope open, but not sharded, are *full* nodes. To them all is as in any other
scope: the set of members has those of this node and theirs. What sharded nodes tell each other
travels under a second scope name, see `marks_scope`, which is also in their node info.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import Final

from crdtpubsub.crdt import token as tokens
from crdtpubsub.crdt.delta import PATTERN
from crdtpubsub.crdt.followed import ShardedMembers
from crdtpubsub.crdt.intervals import EMPTY, Ranges, from_seqs, union
from crdtpubsub.crdt.marks import PATTERNS, OwnMarks, mark_of
from crdtpubsub.crdt.token import Writes
from crdtpubsub.engine.effects import Agreed, Cause, Changed
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.peers import Peer
from crdtpubsub.engine.replication.antientropy import AntiEntropy, Compared
from crdtpubsub.engine.replication.scopes import ScopeState
from crdtpubsub.engine.rng import Rng
from crdtpubsub.engine.sharding.follows import Followers, Follows
from crdtpubsub.engine.sharding.interests import Interests, Told
from crdtpubsub.engine.sharding.patterns import SharedPatterns
from crdtpubsub.engine.sharding.router import ShardedRouter
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import DigestEntry, Follow, Marks, Members, Message, Pull, Rows

__all__ = ["ShardedState", "marks_scope"]

FRAMES_PER_S: Final = 2000
"""At most so many frames with changed marks leave each second."""

UNMARK_S: Final = 1.0
"""A channel keeps its mark so long after its last member left: who reconnects costs nothing."""

ANSWER_S: Final = 0.5
"""Marks that were asked for and did not come are asked for again after this."""

_NEVER: Final = float("inf")
_U64: Final = (1 << 64) - 1


def marks_scope(scope: str) -> str:
    """Return the second name of a sharded scope.

    It is in the node info of the nodes that have it sharded, and in what they tell each other. So a
    node knows which peers do before they say anything, and no other ever gets such a record.
    """
    return f"marks:{blake2b(scope.encode(), digest_size=16).hexdigest()}"


class _FullNodes(AntiEntropy):
    """The gossip with full nodes. It notes which of them has told all of its members.

    A full node also holds members of other sharded nodes, so its root is never that of this node.
    What they both hold was compared by rows: its root of that moment, and this node's, are equal as
    long as neither changes. The full node is told its own root, else it would remember for ever
    what it wrote.
    """

    def __init__(
        self, state: ScopeState, cluster: Cluster, rng: Rng, heard_from: Callable[[NodeId], None]
    ) -> None:
        """`heard_from` is called with each full node that has told all of its members."""
        super().__init__(state.scope, state.members, cluster.config, rng, cluster.count)
        self._heard_from = heard_from
        self._equal: dict[NodeId, tuple[int, int]] = {}  # full node -> its root, and this node's

    def agrees(self, root: int, covered: Sequence[NodeId], peer: NodeId) -> bool:
        """As `AntiEntropy.agrees`."""
        return self._equal.get(peer) == (root, self.root(covered))

    def compare(
        self, rows: Rows, sender: NodeId, covered: Sequence[NodeId], now: float, *, gap_free: bool
    ) -> Compared:
        """As `AntiEntropy.compare`."""
        compared = super().compare(rows, sender, covered, now, gap_free=gap_free)
        self._equal.pop(sender, None)
        if compared.equal:
            self._equal[sender] = rows.root, self.root(covered)
        return compared

    def round(self, covered: Sequence[NodeId], peer: NodeId) -> Rows:
        """As `AntiEntropy.round`."""
        return self._translated(super().round(covered, peer), peer)

    def reply(self, covered: Sequence[NodeId], rows: Rows, peer: NodeId) -> Rows:
        """As `AntiEntropy.reply`."""
        return self._translated(super().reply(covered, rows, peer), peer)

    def _translated(self, rows: Rows, peer: NodeId) -> Rows:
        theirs, mine = self._equal.get(peer, (0, 0))
        return replace(rows, root=theirs) if mine == rows.root else rows

    def forget(self, owner: NodeId) -> None:
        """As `AntiEntropy.forget`."""
        super().forget(owner)
        self._equal.pop(owner, None)

    def _agree(self, owner: NodeId, peer: NodeId) -> None:
        if owner == peer:
            self._heard_from(peer)
        super()._agree(owner, peer)


class ShardedState(ScopeState):
    """One sharded scope of this node."""

    members: ShardedMembers

    def __init__(self, scope: str, members: ShardedMembers, cluster: Cluster, rng: Rng) -> None:
        super().__init__(scope, members, cluster, rng)
        self.second = marks_scope(scope)
        self._rng = rng
        self._full: set[NodeId] = set()
        self.unheard: dict[NodeId, None] = {}  # those of them that have not told their members
        self.router = self._routes = ShardedRouter(
            members, cluster.listed, cluster.link_of, self.router.turns, self.unheard
        )
        config = cluster.config
        self.interests = Interests(config.owner_members_max, self._routes.marks_changed)
        self._routes.interests = self.interests
        self.gossip = _FullNodes(self, cluster, rng, self._heard_from)
        self.marks = OwnMarks(members.next_seq)
        self._marking = False  # they are being changed
        self._said = self.marks.version  # all linked peers were told the marks up to here
        self._say_at = self._now = float("-inf")
        self._ending: dict[str, float] = {}  # channels without members: when they lose their mark
        self._asked_at: dict[NodeId, float] = {}
        self.wanted: Callable[[str], bool] = lambda _channel: False
        """Whether somebody here still reads the members of that channel."""
        followed = members.followed
        self.follows = Follows(self.second, followed, self._owners_of, self._ask_members)
        part, send = config.transfer_births, cluster.send
        self._followers = Followers(self.second, members, part, send)
        self._news: dict[str, None] = {}  # channels of which followers are to be told something
        self._changed: Ranges = EMPTY  # the joins that began or ended there
        self._marked: dict[int, str] = {}  # the marks of followed channels
        self._patterns = self._routes.patterns = SharedPatterns(
            members.me, self.second, part, self._pattern_owners, send
        )
        self._routes.on_marks = self._marks_changed
        self._routes.follows = self.follows

    # ---------------------------------------------------------------- who takes part

    def shares(self, peer: Peer) -> bool:
        """Return whether that is a full node of the scope."""
        return self.scope in peer.info.scopes and self.second not in peer.info.scopes

    def full_nodes(self, peers: Iterable[Peer]) -> list[NodeId]:
        """As `ScopeState.full_nodes`."""
        return [peer.node for peer in peers if self.shares(peer)]

    def others(self) -> list[NodeId]:
        """Return the peers that have the scope sharded and can be told something, sorted."""
        known = self.interests.peers
        return [peer.node for peer in self._cluster.reachable() if peer.node in known]

    def concerned(self) -> Sequence[NodeId]:
        """Return them if members of a full node were removed here: they hold those members, too."""
        mine = self.members.me
        return self.others() if any(node_id != mine for node_id in self.gossip.unpushed) else ()

    def meet(self, peer: Peer, now: float) -> None:
        """A peer was admitted, or has opened or closed scopes."""
        node_id, full, sharded = peer.node, self.shares(peer), self.second in peer.info.scopes
        if sharded == (node_id in self.interests.peers) and full == (node_id in self._full):
            return
        if peer.up:
            self._hide(node_id, Cause.SCOPE_CLOSED)
        self.forget(node_id)
        if full:
            self._full.add(node_id)
            self.unheard[node_id] = None
        elif sharded:
            self.interests.meet(node_id)
            self._asked_at[node_id] = now
            self._introduce(peer)

    def forget(self, node_id: NodeId) -> None:
        """That peer is gone, or has closed the scope."""
        self.interests.forget(node_id)
        self._asked_at.pop(node_id, None)
        self.unheard.pop(node_id, None)
        self._full.discard(node_id)
        self._followers.forget(node_id)
        self._patterns.forget(node_id)
        self.follows.forget(node_id)
        self.members.followed.drop(node_id)
        self.equal_stamp.pop(node_id, None)
        self._routes.clear()

    def link_changed(self, peer: Peer, now: float) -> None:
        """A link came up or went."""
        self._routes.clear()
        if peer.linked and peer.node in self.unheard:  # it answers with its own row
            me = self.members.me
            rows = self.gossip.say([me, peer.node], reply=False)
            self._cluster.send([peer.node], rows)
        if not peer.linked or peer.node not in self.interests.peers:
            return
        self.follows.look_again(self.follows, peer.node)
        self._look_for_patterns()
        if peer.new or not self.interests.peers[peer.node].version:
            self._asked_at[peer.node] = now
            self._introduce(peer)
        else:
            self.say_versions(peer.node)

    def _introduce(self, peer: Peer) -> None:
        if peer.linked:
            self._cluster.send([peer.node], self._marks_since(0))

    def _heard_from(self, peer: NodeId) -> None:
        if peer in self.unheard:
            del self.unheard[peer]
            self._routes.clear()

    def moved(self, peer: Peer, *, was_up: bool, cause: Cause) -> None:
        """That peer is listed now, or hidden."""
        self._routes.clear()
        if was_up:
            self._hide(peer.node, cause)
        elif rows := self.members.followed.listing(peer.node):
            changed = Changed(self.scope, peer.node, rows, (), (), cause, whole=True)
            self._cluster.out.append(changed)

    def _hide(self, node_id: NodeId, cause: Cause) -> None:
        """Its members in followed channels are listed no longer."""
        if rows := self.members.followed.listing(node_id):
            self._cluster.out.append(Changed(self.scope, node_id, (), rows, (), cause, whole=True))

    def weigh(self) -> None:
        """As `ScopeState.weigh`: it is sharded already."""

    # ---------------------------------------------------------------- my marks

    def settle(self) -> None:
        """As `ScopeState.settle`; and note what followers are to be told."""
        super().settle()
        if self._followers:
            pending = self.gossip.unpushed.get(self.members.me, EMPTY)
            self._changed = union(self._changed, pending)

    def pushed(self, now: float) -> None:
        """Members of mine have come or gone: tell the marks that changed, unless it is too soon."""
        if now >= self._say_at:
            self.tell(now)

    def tell(self, now: float) -> None:
        """Tell all peers the marks that changed, and followers who came and went."""
        self.settle()
        self.update(now)
        self._patterns.tell(now)
        peers, config = self._cluster.peers, self._cluster.config
        if self._news:
            self._followers.tell(self._news, self._changed, now)
            self._news, self._changed = {}, EMPTY
            self._say_at = now + config.push_interval_s
        if self.marks.version == self._said:
            return
        since, self._said = self._said, self.marks.version
        targets = [node_id for node_id in self.others() if not peers[node_id].lagging]
        self._say_at = now + max(len(targets) / FRAMES_PER_S, config.push_interval_s)
        if targets:
            self._cluster.send(targets, self._marks_since(since))

    def update(self, now: float) -> None:
        """Have the marks say where there are members."""
        self._now = now
        touched, marks = self._routes.touched, self.marks
        if ended := from_seqs(self._routes.ended):
            self._routes.ended.clear()
            self.gossip.push(self.members.me, ended)  # who asked for it told this node alone
        if self._followers and touched:
            self._news.update(touched)
            self._changed = union(self._changed, ended)
        changed: dict[str, int] = {}
        while touched:
            channel, _ = touched.popitem()
            kinds, before = self._kinds(channel), marks.kinds(channel)
            if kinds | before != before:
                changed[channel] = kinds | before
            if before & ~kinds:
                self._ending.setdefault(channel, now + UNMARK_S)
            else:
                self._ending.pop(channel, None)
        while self._ending:
            channel, at = next(iter(self._ending.items()))
            if at > now:
                break
            del self._ending[channel]
            changed[channel] = self._kinds(channel)
        if changed:
            version = self._next_version()
            self._marking = True
            for channel, kinds in changed.items():
                marks.put(channel, kinds, version)
            self._marking = False

    def _kinds(self, channel: str) -> int:
        """Return what `OwnMarks.kinds` should say; channel '' stands for all patterns."""
        members = self.members
        if not channel:
            return int(bool(self._patterns))
        clients = members.clients(members.me, channel)
        unlisted = members.unlisted(members.me, channel)
        patterns = [*unlisted.values()].count(PATTERN)
        if self._patterns.put(channel, subscribed=patterns > 0):
            self._routes.touched[""] = None
        grouped = len(members.grouped(members.me, channel))
        plain = len(clients) - ("" in clients) - grouped - patterns
        return (plain > 0) + 2 * (grouped > 0)

    def _next_version(self) -> int:
        """Return a version beyond all so far: the number of the next join.

        So a token, which names joins, tells peers with marks and full nodes alike what they must
        know. If no client has joined since the last version, a number is passed over.
        """
        members, version = self.members, self.marks.version + 1
        if version > members.next_seq:
            self.gossip.push(members.me, members.skip(version))
        return members.next_seq

    def _marks_since(self, version: int) -> Marks:
        since, present, absent = self.marks.since(version)
        return Marks(self.second, since, self.marks.version, present, absent)

    def recover(self) -> None:
        """Something broke in: look at all channels of this node again, and begin anew elsewhere."""
        members = self.members
        if self._marking:
            self.marks, self._marking = OwnMarks(self._next_version()), False
        self._routes.touched.update(dict.fromkeys([*members.channels_of(members.me), ""]))
        self._routes.touched.update(dict.fromkeys(self.marks.channels()))
        self._routes.clear()
        if self.interests.recover():
            self._asked_at.clear()
        for node_id in sorted({*self.interests.peers, *self._full} - self._cluster.peers.keys()):
            self.forget(node_id)
        self.follows.recover(anew=members.followed.recover())
        self._followers.recover()
        for peer in self.others():
            self.say_versions(peer)

    # ---------------------------------------------------------------- time

    @property
    def busy(self) -> bool:
        """Whether a slice of work waits to be done."""
        return self.interests.busy or self._followers.busy or self._patterns.busy

    def tick(self, now: float) -> None:
        """Do what is due."""
        if now >= self._tell_at():
            self.tell(now)
        if self.interests.busy:
            self.interests.work()
        if self._followers.busy:
            self._followers.work()
        if now >= self.follows.next_deadline():
            for channel in self.follows.tick(now, self.wanted):
                self._unfollowed(channel)
        self._patterns.tick(now)

    def next_deadline(self) -> float:
        """Return when `tick` has something to do."""
        asked_at = min(self.follows.next_deadline(), self._patterns.next_deadline())
        return min(self._tell_at(), asked_at)

    def _tell_at(self) -> float:
        if self._routes.touched or self._news or self.marks.version != self._said:
            return self._say_at
        if self._ending:
            return max(next(iter(self._ending.values())), self._say_at)
        return _NEVER

    def round(self, now: float) -> None:
        """Compare with a random peer, and ask those again that have told nothing."""
        self.pushed(now)
        others = [node_id for node_id in self.others() if not self._cluster.peers[node_id].lagging]
        if others:
            peer = self._rng.choice(others)
            self._cluster.send([peer], Rows(self.second, self._root(peer), None, reply=False))
        for peer in self.interests.untold:
            self._ask(peer, now)

    # ---------------------------------------------------------------- comparing

    def _row(self) -> DigestEntry:
        marks = self.marks
        return DigestEntry(self.members.me, (1, marks.version + 1), len(marks), marks.sum & _U64)

    def _row_of(self, peer: NodeId) -> DigestEntry:
        told = self.interests.peers.get(peer, Told())
        ranges: Ranges = (1, told.version + 1) if told.version else EMPTY
        return DigestEntry(peer, ranges, told.count, told.sum & _U64)

    def _root(self, peer: NodeId) -> int:
        text = " ".join([f"{r.ranges} {r.count} {r.sum}" for r in self._both(peer)])
        return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())

    def _both(self, peer: NodeId) -> Sequence[DigestEntry]:
        return sorted((self._row(), self._row_of(peer)), key=lambda row: row.owner)

    def say_versions(self, peer: NodeId, *, reply: bool = False, stamp: int = 0) -> None:
        """Tell a peer which marks this node has, and which of that peer it knows."""
        rows = tuple(self._both(peer))
        self._cluster.send([peer], Rows(self.second, self._root(peer), rows, reply, stamp))

    def ask_rows(self, stamp: int, since: int, now: float) -> None:
        """Ask who has not shown equal marks since that stamp for rows."""
        self.tell(now)
        for peer in self.others():
            if not since or self.equal_stamp.get(peer, -1) < since:
                self.say_versions(peer, stamp=stamp)

    def gossip_in(self, message: Message, sender: NodeId, now: float) -> None:
        """A peer says something about marks."""
        self._now = now
        if sender not in self.interests.peers:
            self._cluster.count("marks_of_others")  # its node info comes again
            return
        match message:
            case Marks():
                if not self.interests.take(sender, message):
                    self._ask(sender, now)
            case Rows() if self._cluster.allows(sender, now):
                self._rows_in(message, sender, now)
            case Pull() if self._cluster.allows(sender, now):
                self.update(now)
                since = message.ranges[0] - 1 if message.ranges else 0
                self._cluster.send([sender], self._marks_since(since))
            case Follow() if self._cluster.allows(sender, now):
                self.pushed(now)
                if message.channel == self.second:
                    self._patterns.take_follow(message, sender, now)
                else:
                    self._followers.take(message, sender, now)
            case Members() if message.channel == self.second:
                if self._patterns.take(message, sender, now):
                    self._routes.clear()
            case Members():
                self._members_in(message, sender, now)
            case _:
                self._cluster.count("marks_misfit")

    def _rows_in(self, rows: Rows, sender: NodeId, now: float) -> None:
        self.pushed(now)
        equal = rows.root == self._root(sender)
        if not equal and rows.rows is not None:
            for row in rows.rows:
                if row.owner == sender and row != self._row_of(sender):
                    self._ask(sender, now, whole=row.ranges == self._row_of(sender).ranges)
        if rows.rows is None:
            if not equal:
                self.say_versions(sender)
        elif not rows.reply:
            self.say_versions(sender, reply=True, stamp=rows.stamp)
        elif equal and rows.stamp:
            self.equal_stamp[sender] = rows.stamp
            self._cluster.out.append(Agreed(self.scope, sender))

    def _ask(self, peer: NodeId, now: float, *, whole: bool = False) -> None:
        """Ask a peer for the marks that are missing here, unless they are on their way."""
        told = self.interests.peers[peer]
        if (
            told.loading is not None
            or told.too_many
            or now < self._asked_at.get(peer, -_NEVER) + ANSWER_S
        ):
            return
        self._asked_at[peer] = now
        version = 0 if whole else told.version
        self._cluster.send([peer], Pull(self.second, peer, (version + 1, version + 2), 1))

    # ---------------------------------------------------------------- followed channels

    def follow(self, channel: str, now: float) -> None:
        """Hold all members of that channel, for a minute from now on."""
        if channel not in self.follows:
            self._marked[mark_of(channel)] = self._marked[mark_of(channel, grouped=True)] = channel
        self.follows.follow(channel, now)

    def _owners_of(self, channel: str) -> set[NodeId]:
        """Return who can be asked for members of that channel."""
        interests = self.interests
        marks = mark_of(channel), mark_of(channel, grouped=True)
        owners = {*interests.owners(marks[0]), *interests.owners(marks[1]), *interests.untold}
        owners.update(self.members.followed.by_owner(channel))
        return {node_id for node_id in owners if self._cluster.link_of(node_id) is not None}

    def _ask_members(self, owner: NodeId, follow: Follow) -> None:
        self._cluster.send([owner], follow)

    def _pattern_owners(self) -> set[NodeId]:
        owners = self.interests.owners(PATTERNS)
        return {node_id for node_id in owners if self._cluster.link_of(node_id) is not None}

    def _look_for_patterns(self) -> None:
        if self._pattern_owners():
            self._patterns.look_again(self._now)

    def _marks_changed(self, marks: Iterable[int] | None) -> None:
        if marks is None or PATTERNS in marks:
            self._look_for_patterns()
        if marks is None:
            self.follows.look_again(self.follows)
        elif self._marked:
            self.follows.look_again([self._marked[m] for m in marks if m in self._marked])

    def _members_in(self, told: Members, sender: NodeId, now: float) -> None:
        change = self.follows.take(told, sender, now)
        if change is None:
            return
        self._routes.forget_route(told.channel)
        if change and self._cluster.listed(sender):
            rows = tuple(change.joined), tuple(change.removed), tuple(change.updated)
            self._cluster.out.append(Changed(self.scope, sender, *rows, Cause.OP))
        self._cluster.out.append(Agreed(self.scope, sender))  # somebody may wait for its answer

    def _unfollowed(self, channel: str) -> None:
        for grouped in (False, True):
            self._marked.pop(mark_of(channel, grouped=grouped), None)
        self._routes.forget_route(channel)
        me = self.members.me  # what was read of the channel is not kept up to date any more
        self._cluster.out.append(Changed(self.scope, me, (), (), (), Cause.OP, channels=(channel,)))

    # ---------------------------------------------------------------- tokens

    def token(self) -> tuple[Writes, ...]:
        """Return the number of joins so far: who knows the marks at that version knows enough."""
        return (Writes(self.members.me, self._raised(), EMPTY, EMPTY, ()),)

    def top(self, owner: NodeId) -> int:
        """As `ScopeState.top`: for members of this node, the version with their mark."""
        return self._raised() if owner == self.members.me else 1

    def _raised(self) -> int:
        """Return the version of the marks; it is above all joins of this node."""
        self.update(self._now)
        if self.marks.version < self.members.next_seq:
            self.marks.rise(self.members.next_seq)
        return self.marks.version

    def seen(self, writes: tuple[Writes, ...]) -> bool:
        """Return whether this node knows all of that.

        Of a sharded peer it knows marks: they are those after all joins below their version.
        """
        peers = self.interests.peers
        theirs = [part for part in writes if part.owner in peers]
        if any(part.top > max(peers[part.owner].version, 1) for part in theirs):
            return False
        return tokens.seen(tuple([part for part in writes if part not in theirs]), self.members)
