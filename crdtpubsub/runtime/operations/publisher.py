"""Unconfirmed messages of local callers. `links/dispatcher.py` routes them."""

from __future__ import annotations

from crdtpubsub.links.batch import PLACE_BYTES
from crdtpubsub.links.dispatcher import Outgoing
from crdtpubsub.links.receipt import Receipt
from crdtpubsub.runtime.core import Core


class Publisher:
    def __init__(self, core: Core) -> None:
        self._core = core

    def publish(self, message: Outgoing, full: list[str]) -> Receipt:
        """Queue a message for a channel or one client. Queues above high water go to `full`."""
        self._core.status.check()
        return self._core.transaction(self._publish_locked, self._expected, message, full)

    def _publish_locked(self, message: Outgoing, full: list[str]) -> Receipt:
        core = self._core
        if core.status.draining:
            raise core.status.refusal()
        if message.owner is not None:
            return core.dispatcher.send(message, full)
        return core.dispatcher.publish(message, full, core.transport if core.sleeping else None)

    def _expected(self, message: Outgoing, _full: list[str]) -> Receipt:
        return self._core.dispatcher.expected_receipt(message)

    def append(self, scope: str, channel: str, payload: bytes) -> Receipt | None:
        """Add `payload` to the open batch without the lock, which costs a sixth of a publication.

        Return None if that batch is for another route, is full, or must wait for membership
        changes. The caller then uses `publish`.
        """
        core = self._core
        if (batch := core.sender.open) is None or core.status.refusing:
            return None
        if batch.channel != channel or batch.scope != scope or not batch.remote_only:
            return None
        # `list.append` is atomic, and checking `closed` afterwards prevents loss. Of two racing
        # threads, only one may be charged to `room_bytes`.
        room_bytes = batch.room_bytes - len(payload) - PLACE_BYTES
        if room_bytes < 0 or batch.unpushed or batch.routes.get(channel) is not batch.route:
            return None
        batch.room_bytes = room_bytes
        late = False
        try:
            batch.payloads.append(payload)
            if not batch.closed and not core.sleeping:
                return batch.receipt
            with core.lock:  # if the batch closed without this payload, take the payload back
                late = batch.closed and _remove_last(batch.payloads, payload)
            if core.sleeping:
                core.run_deferred(wake=True)
        except BaseException:  # an interrupt: a leftover payload would go out with a later batch
            with core.lock:
                if not late and batch.closed:
                    _remove_last(batch.payloads, payload)
            core.wake_all()
            raise
        return None if late else batch.receipt

    def room_at(self, queue: str) -> float | None:
        """Return when a full queue last made progress, or None if publishers need not wait."""
        return self._core.sender.room_at(queue)

    def stall(self, queue: str) -> None:
        """Stop publishers from waiting for this queue until it drains."""
        core = self._core

        def operation() -> None:
            core.sender.stall(queue)
            core.counters["stalled"] += 1

        core.transaction(operation, lambda: None)


def _remove_last(payloads: list[bytes], payload: bytes) -> bool:
    """Remove the last item that is `payload`; return whether there was one."""
    for index in reversed(range(len(payloads))):
        if payloads[index] is payload:
            del payloads[index]
            return True
    return False
