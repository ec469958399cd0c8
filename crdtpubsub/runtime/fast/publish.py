"""Fast path that batches consecutive publications to one channel and encodes them together.

A `Stream` is such a batch, with the route for which it was made. Publishers append to it without
the lock, unless the route has changed or membership changes must leave first (`unpushed`). The I/O
thread sets `closed` and then takes the payloads. So a publisher that sees `closed` after its append
checks under the lock whether its payload was taken, and otherwise uses the normal path. If the I/O
thread waits in its poll (`core.sleeping`), the publisher wakes it.
"""

from __future__ import annotations

from typing import Final

from crdtpubsub import fast
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.links.batch import GATHERED_BYTES_MAX, PLACE_BYTES
from crdtpubsub.links.sender import Sender
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.fast.stream import Stream
from crdtpubsub.runtime.receipts import Receipt, receipt_of

__all__ = ["STREAMS_MAX", "Streams"]

STREAMS_MAX: Final = 4096
"""Maximum number of cached streams. The cache is cleared when it is full."""

ALONE_BYTES_MAX: Final = 4096


class Streams:
    """The publish batches of a node, one for each channel.

    At most one is open: `Sender.open`. Any other write to an outbox first closes that batch
    (`Sender.seal`), which preserves the order of the calls.
    """

    def __init__(self) -> None:
        self.stopped = not fast.enabled  # if true, callers fall back to `Runtime.publish`
        self._core: Core | None = None
        self._known: dict[tuple[str, str], Stream] = {}

    def serve(self, core: Core) -> None:
        """Attach to `core` when the node starts."""
        self._core = core

    def of(self, core: Core, scope: str, channel: str, route: Route) -> Stream:
        """Return the stream for `route`, the channel's current route. Requires the lock."""
        stream = self._known.get((scope, channel))
        if stream is None or stream.route is not route:
            if len(self._known) >= STREAMS_MAX:
                self._known.clear()
            engine = core.engine
            live = engine.routes(scope), engine.pending(scope)
            receipt = receipt_of(engine.me, route, {}, None)
            stream = self._known[scope, channel] = Stream(scope, channel, route, *live, receipt)
        return stream

    def gather(self, sender: Sender[Stream], stream: Stream, payload: bytes) -> bool:
        """Add `payload` to `stream`. Return False if a link is full or `payload` is too long.

        A batch stays small enough to need no chunks and to exceed no high-water mark. Requires the
        lock.
        """
        if self.stopped:
            return False
        if sender.open is stream and stream.take(payload):
            return True
        sender.seal()
        frame_bytes = sender.config.frame_bytes
        high_water_bytes = sender.config.outbox_high_water_bytes
        room_bytes = GATHERED_BYTES_MAX
        for _, endpoint in stream.links:
            if (line := sender.lines.get(endpoint)) is None:
                return False
            room_bytes = min(room_bytes, line.outbox.room_bytes(frame_bytes, high_water_bytes))
            if room_bytes <= 0:
                return False
            line.stalled = False
        stream.room_bytes = room_bytes - stream.head_bytes
        stream.closed = False
        sender.open = stream
        if stream.take(payload):
            return True
        sender.seal()  # another thread may have added a payload meanwhile
        return False

    def publish(self, scope: str, channel: str, payload: bytes) -> Receipt | None:
        """Append `payload` to the open stream if its route is still current.

        Return None if the fast path does not apply; the caller must then use `Runtime.publish`.
        """
        core = self._core
        if core is None or self.stopped:
            return None
        if (stream := core.sender.open) is None:
            return self._publish_alone(core, scope, channel, payload) if core.sleeping else None
        if stream.channel != channel or stream.scope != scope or not stream.remote_only:
            return None
        # The lock would cost a sixth of a publication. `list.append` is atomic, and checking
        # `closed` afterwards prevents loss. Of two racing threads, only one may be charged to
        # `room_bytes`.
        room_bytes = stream.room_bytes - len(payload) - PLACE_BYTES
        if room_bytes < 0 or stream.unpushed or stream.routes.get(channel) is not stream.route:
            return None
        stream.room_bytes = room_bytes
        late = False
        try:
            stream.payloads.append(payload)
            if not stream.closed and not core.sleeping:
                return stream.receipt
            with core.lock:  # if the stream closed without this payload, take the payload back
                late = stream.closed and _remove_last(stream.payloads, payload)
            if core.sleeping:
                core.run_deferred(wake=True)
        except BaseException:  # an interrupt: a leftover payload would go out with a later batch
            with core.lock:
                if not late and stream.closed:
                    _remove_last(stream.payloads, payload)
            core.wake_all()
            raise
        return None if late else stream.receipt

    def _publish_alone(
        self, core: Core, scope: str, channel: str, payload: bytes
    ) -> Receipt | None:
        """Send one publication from the calling thread if nothing else is queued."""
        if channel.__class__ is not str:  # may be unhashable; the normal path validates it
            return None
        stream = self._known.get((scope, channel))
        if stream is None or not stream.remote_only or len(payload) > ALONE_BYTES_MAX:
            return None
        if core.lock.held_here():  # `Runtime.publish` handles reentrant calls
            return None
        return core.transaction(_send_alone, _nothing, core, stream, payload)


def _send_alone(core: Core, stream: Stream, payload: bytes) -> Receipt | None:
    if stream.routes.get(stream.channel) is not stream.route or stream.unpushed:
        return None
    if not core.sleeping or not core.direct_sender.send_alone(stream, payload):
        return None
    core.outgoing = core.sender.ready
    return stream.receipt


def _nothing(*_: object) -> None:
    """Stand in for the reentrant case, which `_publish_alone` has ruled out."""


def _remove_last(payloads: list[bytes], payload: bytes) -> bool:
    """Remove the last item that is `payload`; return whether there was one."""
    for index in reversed(range(len(payloads))):
        if payloads[index] is payload:
            del payloads[index]
            return True
    return False
