"""The bound socket, on which this node receives all frames."""

from __future__ import annotations

import selectors
from time import monotonic

import zmq

from crdtpubsub.transport.base import FrameIn, TransportEvent
from crdtpubsub.transport.options import (
    DRAIN_BYTES_MAX,
    DRAIN_FRAMES_MAX,
    DRAIN_MAX_S,
    INBOUND_OPTIONS,
)
from crdtpubsub.transport.security import Security

__all__ = ["Inbound"]


class Inbound:
    """The inbound socket. The owner's selector watches it unless it is lent to another thread."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        security: Security,
        selector: selectors.BaseSelector,
        stats: dict[str, int],
    ) -> None:
        self.socket = context.socket(zmq.DEALER)
        for option, value in INBOUND_OPTIONS:
            self.socket.setsockopt(option, value)
        security.prepare_inbound(self.socket)
        self._selector = selector
        self._stats = stats
        self._fd = int(self.socket.FD)
        self._readable = [(self.socket, int(zmq.POLLIN))]
        self._lent = self._more = True
        self.take_back()

    @property
    def due(self) -> bool:
        """Whether the owner must read without waiting for the descriptor. False while lent."""
        return self._more and not self._lent

    def force_read(self) -> None:
        """Force a read in the next poll: a socket call may have consumed the readiness signal."""
        self._more = True

    def lend(self) -> int:
        """See `Transport`."""
        self._selector.unregister(self._fd)
        self._lent = True
        return self._fd

    def take_back(self) -> None:
        """See `Transport`."""
        if self._lent:
            self._selector.register(self._fd, selectors.EVENT_READ, self.take)
            self._lent, self._more = False, True

    def has_frames(self) -> bool:
        """See `Transport`. It costs a third of a `recv` that says EAGAIN."""
        return bool(zmq.zmq_poll(self._readable, 0))

    def receive(self, out: list[TransportEvent], bytes_max: int) -> bool:
        """See `Transport`."""
        return self.take(out) <= bytes_max and not self._more

    def take(self, out: list[TransportEvent], /) -> int:
        """Append waiting frames to `out`, up to the drain limits, and return their total size.

        Each part of a multipart message counts as a frame, and is left to the decoder to reject.
        """
        recv = self.socket.recv
        frames, size, until = 0, 0, monotonic() + DRAIN_MAX_S
        self._more = True
        try:
            while frames < DRAIN_FRAMES_MAX and size < DRAIN_BYTES_MAX:
                data = recv(zmq.NOBLOCK)
                frames += 1
                size += len(data)
                out.append(FrameIn(data))
                if frames == 1 and not self.has_frames():  # lower latency for a single frame
                    self._more = False
                    break
                if monotonic() >= until:
                    break
        except zmq.Again:
            self._more = False
        self._stats["frames_in"] += frames
        self._stats["bytes_in"] += size
        return size

    def close(self) -> None:
        """Close the socket, discarding unread frames."""
        if not self._lent:
            self._selector.unregister(self._fd)
        self.socket.close(linger=0)
