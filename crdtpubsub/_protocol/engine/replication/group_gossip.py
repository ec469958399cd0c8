"""Decides when a queue group is remembered, and sends the names of groups to the scope's peers.

The rule: a node remembers a group in the same step in which it loses sight of its workers. So it
never depends on a record that is still in flight. Records serve the nodes that saw no worker:

    a node's last worker of a group ends    each node that stored it remembers the group, and the
                                            worker's node sends the name to all peers
    a peer loses its link, is hidden,       this node remembers all groups of that peer
    or closes the scope
    a peer is new in the scope              it gets the whole table, ahead of the SUMMARY
    a DIGEST has another checksum           its sender gets the whole table, ahead of the reply

Two sharded nodes do not store each other's workers. So each sends the other the names of its
*staffed* groups, those in which it has workers, and their checksum covers these names too.

A *transient* worker, which is that of a command, counts for none of this.
"""

from collections.abc import Collection, Iterable, Iterator

from crdtpubsub._crdt.delta import Extra
from crdtpubsub._crdt.marks import marks_scope
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.remembered_groups import (
    GroupName,
    RememberedGroups,
    hash_of,
)
from crdtpubsub._protocol.wire.limits import GROUPS_MAX, U32_MAX
from crdtpubsub._protocol.wire.messages import NO_REMEMBERED, Digest, Groups
from crdtpubsub.names import NodeId


class _Staffed:
    """The groups in which one sharded node has workers; at most `GROUPS_MAX`."""

    def __init__(self, owner: NodeId, names: Iterable[GroupName] = ()) -> None:
        self.names: set[GroupName] = set()
        self.checksum = 0
        self._person = owner.encode()[:16]  # or a group of both nodes would cancel out
        for name in names:
            self.add(name)

    def add(self, name: GroupName) -> bool:
        """Return whether the name was added."""
        if name in self.names or len(self.names) >= GROUPS_MAX:
            return False
        self.names.add(name)
        self.checksum ^= hash_of(name, self._person)
        return True

    def discard(self, name: GroupName) -> None:
        if name in self.names:
            self.names.remove(name)
            self.checksum ^= hash_of(name, self._person)


class GroupGossip:
    def __init__(
        self, scope: str, members: MemberSet, cluster: Cluster, table: RememberedGroups
    ) -> None:
        self.unsent: set[GroupName] = set()  # this node's first worker has joined, or its last left
        self._scope = scope
        self._marks_scope = marks_scope(scope)
        self._members = members
        self._cluster = cluster
        self._table = table
        self._own = _Staffed(members.me)  # stays empty on a full node
        self._staffed: dict[NodeId, _Staffed] = {}  # by sharded peer
        self._merged_checksums: dict[NodeId, int] = {}  # of each peer's last whole table
        members.on_worker_ending = self.on_worker_ending

    # ---------------------------------------------------------------- workers

    def on_worker_ending(self, owner: NodeId, channel: str, client: str, extra: Extra) -> None:
        """Remember the group of a worker that leaves it, unless its node has another."""
        # The time of a hidden peer's groups is running already.
        if extra.traits.is_transient or not self._cluster.is_visible(owner):
            return
        workers = self._members.grouped(owner, channel).items()
        if any(group == extra.group and other != client for other, group in workers):
            return
        self._table.remember(channel, extra.group, self._cluster.config.forget_after_s)
        if owner == self._members.me:
            self.unsent.add((channel, extra.group))
            self._own.discard((channel, extra.group))

    def on_own_workers(self, channel: str) -> None:
        """Announce the new groups of a channel in which this sharded node has workers."""
        if self._cluster.is_observer:
            return
        for group in sorted(set(self._members.grouped(self._members.me, channel).values())):
            if self._own.add((channel, group)):
                self.unsent.add((channel, group))

    def on_join_ahead(self, peer: NodeId, channel: str, extra: Extra) -> None:
        """Note a sharded peer's join that has overtaken the name of its group."""
        if extra.group and not extra.traits.is_transient:
            self._staffed_on(peer).add((channel, extra.group))

    def _staffed_on(self, peer: NodeId) -> _Staffed:
        if peer not in self._staffed:
            self._staffed[peer] = _Staffed(peer)
        return self._staffed[peer]

    def _groups_of(self, owner: NodeId) -> Iterator[GroupName]:
        if owner in self._staffed:
            yield from self._staffed[owner].names
        if not self._members.holds(owner):
            return
        stored = self._members.add_owner(owner)
        for channel, workers in stored.grouped.items():
            for client, group in workers.items():
                if not stored.extras[stored.channels[channel][client]].traits.is_transient:
                    yield channel, group

    def groups_with_workers(self) -> Iterator[GroupName]:
        for owner in (self._members.me, *self._cluster.up()):
            yield from self._groups_of(owner)

    def on_peer_lost(self, peer: NodeId) -> None:
        """Remember the groups of a peer that was up until now, and may have ended."""
        for channel, group in sorted(set(self._groups_of(peer))):
            self._table.remember(channel, group, self._cluster.config.forget_after_s)

    def forget(self, peer: NodeId) -> None:
        self._staffed.pop(peer, None)
        self._merged_checksums.pop(peer, None)

    def recover(self) -> None:
        self._table.recover()
        self._own = _Staffed(self._members.me, self._own.names)
        self._staffed = {peer: _Staffed(peer, x.names) for peer, x in self._staffed.items()}

    # ---------------------------------------------------------------- checksums

    def _are_both_sharded(self, peer: NodeId) -> bool:
        cluster = self._cluster
        name = self._marks_scope
        return name in cluster.me.scopes and name in cluster.peers[peer].info.scopes

    def checksum_for(self, peer: NodeId) -> int:
        """Return the checksum that the peer has too, if both nodes know the same names."""
        if not self._are_both_sharded(peer):
            return self._table.checksum
        return self._table.checksum ^ self._own.checksum ^ self._staffed_on(peer).checksum

    def covers(self, peer: NodeId, checksum: int) -> bool:
        """Return whether this node has received all names that a peer's checksum stands for."""
        if checksum in (NO_REMEMBERED, self._merged_checksums.get(peer)):
            return True
        return checksum == self.checksum_for(peer)

    def on_digest(self, digest: Digest, sender: NodeId, now: float) -> None:
        """Send the whole table to a peer that knows other names."""
        cluster = self._cluster
        if digest.remembered == self.checksum_for(sender):
            return
        has_names = self._table.checksum or self._are_both_sharded(sender)
        if has_names and cluster.check_transfer_allowance(sender, now):
            record = self._whole_table(sender)
            if digest.stamp and not digest.reply:  # a caller waits, so the reply may overtake too
                cluster.send_ahead([sender], record)
            if not digest.is_copy:
                cluster.send_transfer(sender, [record])

    # ---------------------------------------------------------------- records

    def _rows(self, names: Iterable[GroupName]) -> tuple[tuple[str, str, int], ...]:
        rows = [(*name, min(int(1000 * self._table.left_s(*name)), U32_MAX)) for name in names]
        return tuple(sorted([(channel, group, ms) for channel, group, ms in rows if ms]))

    def _whole_table(self, peer: NodeId) -> Groups:
        staffed: Collection[GroupName] = self._own.names if self._are_both_sharded(peer) else ()
        rows = self._rows(self._table.names())
        return Groups(self._scope, rows, tuple(sorted(staffed)), self.checksum_for(peer))

    def send_table(self, peer: NodeId) -> None:
        if self.checksum_for(peer) != NO_REMEMBERED:
            self._cluster.send_transfer(peer, [self._whole_table(peer)])

    def push(self) -> None:
        """Send the `unsent` names to all peers of the scope."""
        cluster = self._cluster
        rows = self._rows(self.unsent)
        staffed = tuple(sorted(self.unsent & self._own.names))
        peers = {peer.node for peer in cluster.reachable() if self._scope in peer.info.scopes}
        sharded = set(filter(self._are_both_sharded, peers))
        if rows:
            cluster.send(peers - sharded, Groups(self._scope, rows))
        if rows or staffed:
            cluster.send(sharded, Groups(self._scope, rows, staffed))
        self.unsent.clear()

    def merge(self, record: Groups, sender: NodeId, unread_s: float) -> None:
        """Merge a record that has waited for `unread_s` while this node was paused."""
        # The time in transit must not extend a group's life. A round trip is an upper estimate.
        transit_s = unread_s + self._cluster.round_trips.to(sender)
        for channel, group, left_ms in record.remembered:
            self._table.remember(channel, group, left_ms / 1000 - transit_s)
        if record.checksum is not None:
            self._merged_checksums[sender] = record.checksum
            self._staffed.pop(sender, None)
        if self._are_both_sharded(sender):
            staffed = self._staffed_on(sender)
            for channel, group, _ in record.remembered:
                staffed.discard((channel, group))
            for name in record.staffed:
                staffed.add(name)
