"""Fast path that sends from the calling thread while the I/O thread sleeps.

Waking that thread takes longer than sending a frame.
"""

from __future__ import annotations

from crdtpubsub import fast
from crdtpubsub.links.batch import PublishBatch
from crdtpubsub.links.sender import Line, Sender
from crdtpubsub.runtime.fast.stream import Stream
from crdtpubsub.wire.codec import frame
from crdtpubsub.wire.messages import Header

__all__ = ["DirectSender"]

INTERVAL_S = 0.0003
"""The shortest interval between sends from callers' threads. A burst of two is allowed, because a
late timer causes one. The I/O thread batches faster traffic."""
LINKS_MAX = 4
"""A caller's thread sends directly on at most this many links, at about 15 us each."""


class DirectSender:
    """Sends occasional frames at once. Requires the lock, and a sleeping I/O thread."""

    __slots__ = ("_due_at", "_enabled", "_sender")

    def __init__(self, sender: Sender[Stream]) -> None:
        self._sender = sender
        self._enabled = fast.enabled
        self._due_at = float("-inf")  # when the rate limit expects the next send

    def _is_rate_limited(self, now: float) -> bool:
        """Return whether sends from callers' threads exceed their rate (GCRA, ITU-T I.371)."""
        return self._due_at - now > INTERVAL_S

    def send_ready(self) -> None:
        """Send ready frames from the calling thread, to avoid waking the I/O thread.

        The I/O thread draws no frame while the caller holds the lock, so frames keep their order.
        An interrupt may lose a frame; the peer then sees a gap in the frame numbers.
        """
        sender = self._sender
        if not self._enabled or not sender.ready:
            return
        now = sender.clock()
        gathered = () if sender.open is None else sender.open.links
        if self._is_rate_limited(now) or len(sender.to_drain) + len(gathered) > LINKS_MAX:
            return
        self._due_at = max(self._due_at, now) + INTERVAL_S
        sender.seal()
        for endpoint in sorted(sender.to_drain):
            line = sender.lines.get(endpoint)
            if line is None or line.blocked or line.parked is not None or line.outbox.lagging:
                continue
            if (drawn := sender.draw(line, now)) is not None:
                data = frame(*drawn)
                if not sender.transport.send_asleep(endpoint, data):
                    line.parked = data
                    continue
            if not line.outbox:
                sender.to_drain.discard(endpoint)

    def send_alone(self, batch: PublishBatch, payload: bytes) -> bool:
        """Send one publication on idle links, without queueing it first.

        Return False, with nothing changed, if a link is busy or a limit on direct sends applies.
        """
        sender = self._sender
        now, links = sender.clock(), batch.links
        if sender.to_drain or self._is_rate_limited(now) or len(links) > LINKS_MAX:
            return False
        lines: list[tuple[str, Line]] = []
        for _, endpoint in links:
            if (line := sender.lines.get(endpoint)) is None or not line.idle:
                return False
            lines.append((endpoint, line))
        self._due_at = max(self._due_at, now) + INTERVAL_S
        record = sender.encoder.publications(batch.scope, batch.channel, (payload,))
        for endpoint, line in lines:
            to, seq, before = line.outbox.pass_alone(len(record), now)
            header = Header(sender.cluster, sender.me, to, line.outbox.link, seq, before)
            data = frame(sender.encoder.header(header), (record,))
            if not sender.transport.send_asleep(endpoint, data):
                line.parked = data
                sender.to_drain.add(endpoint)
        sender.streamed += 1
        return True
