"""The single joins and leaves that the gossip and the ledger have yet to record.

They are the hot path, so they are recorded in bulk. The unrecorded joins form one *series*, and the
leaves another. The caller queues the first of each series for the next push, so that one is due:

    join, seq 7    `on_first_join(7)`; the caller queues 7
    join, seq 8    nothing: the series has all seqs from 7 on
    leave, seq 3   `on_left`; the caller queues 3
    the push       `record` queues 8 too, and adds all three to the ledger
"""

from collections.abc import Callable

from crdtpubsub._crdt.intervals import Ranges, from_seqs
from crdtpubsub._protocol.engine.replication.antientropy import AntiEntropy
from crdtpubsub._protocol.engine.replication.ledger import Ledger


class DeferredWrites:
    def __init__(
        self, gossip: AntiEntropy, ledger: Ledger, on_recorded: Callable[[], None] | None = None
    ) -> None:
        self._gossip = gossip
        self._members = gossip.members
        self._ledger = ledger
        self._on_recorded = on_recorded
        self.first_joined_seq = 0  # 0 if no join is deferred
        self.left: dict[int, tuple[str, str]] = {}  # seq -> (channel, client)
        self._left_channels: set[str] = set()

    def on_first_join(self, seq: int) -> None:
        self.first_joined_seq = seq

    def on_left(self, seq: int, channel: str, client: str) -> None:
        self._left_channels.add(channel)
        self.left[seq] = (channel, client)

    def has_unconfirmed_change(self, channel: str) -> bool:
        """Return whether a linked peer may lack a leave or an update in this channel."""
        return channel in self._left_channels or self._ledger.has_unconfirmed_change(channel)

    def record(self) -> None:
        """Record both series. A call that was interrupted may be repeated."""
        me = self._members.me
        if first := self.first_joined_seq:
            beyond = self._members.next_seq
            joined = (first, beyond)
            if beyond - first > 1:
                self._gossip.queue_push(me, joined)
            if beyond > first:
                self._ledger.joined(joined)
            self.first_joined_seq = 0
        if self.left:
            seqs = [*self.left]
            if len(seqs) == 1:
                left: Ranges = (seqs[0], seqs[0] + 1)
            else:
                left = from_seqs(seqs)
                self._gossip.queue_push(me, left)
            self._ledger.removed(me, left)
            self._ledger.on_channels_changed(self._left_channels, left=self.left.values())
            self._left_channels = set()
            self.left = {}
        if self._on_recorded is not None:
            self._on_recorded()
