"""Anti-entropy for marks: two sharded nodes compare versions and checksums, and pull the rest.

A *mark* is a hash that stands for a channel in which a node has members: see `_crdt/marks.py`.
Marks come only from their owner, so a digest has two rows: the sender's and the receiver's. Its
*root* is a hash of both.

A row has the version, the count and the sum of one node's marks. An exchange has up to three steps:

    1. A sends only its root.
    2. If B's root differs, B sends both rows. A pulls B's marks if its copy differs from B's row.
    3. A replies with both rows. B pulls A's marks if its copy differs from A's row.

These records were designed for members, and have ranges of sequence numbers instead of versions. So
a row has version 7 as the range from 1 to 7, which is written `(1, 8)`. A pull of the changes after
version 7 names the number 8, and a pull of all marks names 1.

The calls `met` and `converged` wait until this node has caught up with a peer. They begin at step
2, with a *stamp* other than 0 in the digest, and ask again until a reply repeats the stamp. For
these calls, equal marks do not suffice: the member lists that one node follows at the other must be
current too. If B knows that its copy of such a list lacks changes of A, it replies with stamp 0.
"""

from collections.abc import Sequence
from math import inf
from typing import Final

from crdtpubsub._crdt.admission import SEQS_END
from crdtpubsub._crdt.intervals import EMPTY, Ranges
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import root_hash
from crdtpubsub._protocol.engine.replication.scopes import ScopeState
from crdtpubsub._protocol.engine.sharding.announcer import Announcer
from crdtpubsub._protocol.engine.sharding.follows import Follows
from crdtpubsub._protocol.engine.sharding.interests import Interests, PeerMarks
from crdtpubsub._protocol.wire.limits import U64_MAX
from crdtpubsub._protocol.wire.messages import Digest, DigestEntry, Pull
from crdtpubsub.names import NodeId

ANSWER_S: Final = 0.5
"""The minimum interval between two requests for the marks of one peer, besides a round trip."""


class MarkRepairs:
    __slots__ = (
        "_announcer",
        "_cluster",
        "_follows",
        "_interests",
        "_marks_scope",
        "_state",
        "asked_at",
    )

    def __init__(
        self,
        marks_scope: str,
        state: ScopeState,
        cluster: Cluster,
        announcer: Announcer,
        interests: Interests,
        follows: Follows,
    ) -> None:
        self._marks_scope = marks_scope
        self._state = state
        self._cluster = cluster
        self._announcer = announcer
        self._interests = interests
        self._follows = follows
        self.asked_at: dict[NodeId, float] = {}  # peer -> the last request for its marks

    def send_root(self, peer: NodeId) -> None:
        """Send a digest without rows. The peer answers with its rows if its root differs."""
        self._send(peer, rows=None, reply=False, stamp=0)

    def _send(
        self, peer: NodeId, rows: tuple[DigestEntry, ...] | None, *, reply: bool, stamp: int
    ) -> None:
        remembered = self._state.group_gossip.checksum_for(peer)
        root = self._root(peer)
        digest = Digest(self._marks_scope, root, rows, reply, stamp, remembered=remembered)
        self._cluster.send([peer], digest)

    def own_entry(self) -> DigestEntry:
        me = self._state.members.me
        marks = self._announcer.marks
        return DigestEntry(me, (1, marks.version + 1), len(marks), marks.sum & U64_MAX)

    def _peer_entry(self, peer: NodeId) -> DigestEntry:
        known = self._interests.peers.get(peer, PeerMarks())
        ranges: Ranges = (1, known.version + 1) if known.version else EMPTY
        return DigestEntry(peer, ranges, known.count, known.sum & U64_MAX)

    def _root(self, peer: NodeId) -> int:
        text = " ".join([f"{row.ranges} {row.count} {row.sum}" for row in self._digest_pair(peer)])
        return root_hash(text)

    def _digest_pair(self, peer: NodeId) -> Sequence[DigestEntry]:
        return sorted((self.own_entry(), self._peer_entry(peer)), key=lambda entry: entry.owner)

    def send_digest(self, peer: NodeId, *, reply: bool = False, stamp: int = 0) -> None:
        """Send the peer digest entries for this node's marks and for the copy of the peer's."""
        self._send(peer, tuple(self._digest_pair(peer)), reply=reply, stamp=stamp)

    def reply(self, peer: NodeId, stamp: int) -> None:
        self.send_digest(peer, reply=True, stamp=stamp if self._are_lists_current(peer) else 0)

    def _are_lists_current(self, owner: NodeId) -> bool:
        """Return False if a followed member list is known to lack any change of the owner."""
        return self._follows.is_current(owner, SEQS_END)  # that is above every version

    def on_digest(self, digest: Digest, sender: NodeId, now: float) -> None:
        """Compare a peer's digest, pull the marks that are missing here, and reply."""
        # Send this node's changed marks ahead of its reply. If a caller waits, ignore their rate
        # limit, and also send the requests for member lists that are due.
        if digest.stamp:
            self._announcer.announce(now)
            self._state.request_members(now)
        else:
            self._announcer.announce_if_allowed(now)

        group_gossip = self._state.group_gossip
        group_gossip.on_digest(digest, sender, now)
        senders_rows = [row for row in digest.rows or () if row.owner == sender]
        for row in senders_rows:
            self._interests.adopt_row_if_refused(row)
        equal = digest.root == self._root(sender)
        if not equal:
            for row in senders_rows:
                known = self._peer_entry(sender)
                if row != known:
                    # If the marks differ at the same version, only a pull of all repairs them.
                    self.pull(sender, now, whole=row.ranges == known.ranges)

        if digest.rows is None:  # step 1 has arrived
            if not equal:
                self.send_digest(sender)
        elif not digest.reply:  # step 2 has arrived
            self.reply(sender, digest.stamp)
        elif digest.stamp and group_gossip.covers(sender, digest.remembered):
            # Step 3 has arrived, and a local caller waits for it.
            agrees = equal and self._are_lists_current(sender)
            self._state.answers.on_answer(sender, digest.stamp, senders_rows, equal=agrees)

    def pull(self, peer: NodeId, now: float, *, whole: bool = False) -> None:
        """Pull the marks of a peer that are missing here, or with `whole`, all of its marks."""
        known = self._interests.peers[peer]
        answer_s = ANSWER_S + self._cluster.round_trips.to(peer)
        was_just_asked = now < self.asked_at.get(peer, -inf) + answer_s
        if was_just_asked or not self._interests.wants_marks(peer):
            return
        self.asked_at[peer] = now
        # No marks are stored of a peer that had `too_many`, so it must send them all.
        first_missing = 1 if whole or known.too_many else known.version + 1
        ranges = (first_missing, first_missing + 1)
        # The answer is a MARKS record, which has no id, so any id will do.
        self._cluster.send([peer], Pull(self._marks_scope, peer, ranges, id=1))
