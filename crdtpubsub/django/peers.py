"""Calls that wait for other processes, but only briefly for one that is silent.

A send normally waits for the receiving process to confirm. If one does not answer in time, `_skip`
makes the node record it as *silent*, and later sends and joins no longer wait for it. It still gets
their messages, later. `_ask` sends the silent processes a question, and an answer ends that state.
"""

from collections.abc import Collection
from math import inf
from typing import Final

from crdtpubsub import Address, NodeId, Outcome, QueueFullError, Receipt, Scope
from crdtpubsub._api.for_integrations import (
    RECONNECT_TRIPS,
    ask_silent_peers,
    awaited_dials,
    confirm_or_hold,
    confirmed_or_silent,
    silent_peers,
    skip_peers,
    wait_for_links,
    with_round_trips,
)
from crdtpubsub._util.system import monotonic
from crdtpubsub.django.isolation import log

SEND_S: Final = 0.5
"""The longest wait of a sender for a process that is silent, if all are on its host."""
SILENT_SEND_S: Final = 0.005
"""Replaces `SEND_S` if a member's process is known to be silent: just time to send the message."""
ASK_AGAIN_S: Final = 1.0
"""The interval at which the question to silent processes is repeated, since it may be lost."""


class Peers:
    """Sends to the other processes of a scope. The node lists those that are silent."""

    def __init__(self, scope: Scope, expiry_s: float) -> None:
        self._scope = scope
        self._expiry_s = expiry_s
        self._asked_at = -inf

    async def meet(self) -> None:
        """Wait until the other processes have answered. The node keeps messages for the rest."""
        began_at = monotonic()
        await wait_for_links(self._scope)
        if unanswered_endpoints := awaited_dials(self._scope):
            log.info("some processes do not answer: %s", ", ".join(unanswered_endpoints))
            peers = self._scope.node.peers()
            unlinked = [peer.node for peer in peers if not peer.linked and peer.state != "down"]
            self._skip(unlinked, monotonic() - began_at)

    async def send(self, address: Address, data: bytes) -> Outcome:
        """Send to one client, and return when its process has the message, or is silent."""
        scope = self._scope
        if address.node in self.silent():
            # Nobody would learn of a refusal, so let the message use the whole queue.
            await scope.send(address, data)
            return Outcome.UNKNOWN
        wait_s = self._patience_s()
        try:
            outcome = await confirm_or_hold(scope, address, data, self._expiry_s, wait_s=wait_s)
        except QueueFullError:
            # The process is stalled, and its send buffer is full. An unconfirmed send does not
            # raise: if there is still no room, this node reports the message as lost.
            await scope.send(address, data)
            return Outcome.UNKNOWN
        if outcome is None:  # it has not answered in time
            self._skip([address.node], wait_s)
        return outcome or Outcome.UNKNOWN

    async def publish(self, channel: str, data: object, queue: str | None = None) -> Receipt | None:
        """Publish, and return when the processes of the members have the message.

        Return None if a process is silent. That process receives the message later and in order.
        With `queue`, the message is a job for that group, and expires wherever it waits.
        """
        max_age_s = None if queue is None else self._expiry_s
        scope = self._scope
        silent = self.silent()
        one_is_silent = bool(silent) and any(
            member.node in silent for member in scope.members(channel)
        )
        wait_s = SILENT_SEND_S if one_is_silent else self._patience_s()
        try:
            result = await confirmed_or_silent(
                scope, channel, data, self._expiry_s, max_age_s, wait_s=wait_s, queue=queue
            )
        except QueueFullError:  # as in `send`
            await scope.publish(channel, data, max_age_s=max_age_s, queue=queue)
            return None
        if isinstance(result, Receipt):
            return result
        if not one_is_silent:  # `result` names the nodes that have not answered in the full time
            self._skip(result, wait_s)
        return None

    async def all_answer(self) -> bool:
        """Return whether no process is silent, including those that this one has not met yet."""
        return not (self.silent() or awaited_dials(self._scope))

    def silent(self) -> set[NodeId]:
        """Return the nodes that sends and joins do not wait for, and ask them again if due."""
        silent = silent_peers(self._scope)
        if silent and monotonic() >= self._asked_at + ASK_AGAIN_S:
            self._ask()
        return silent

    def _patience_s(self) -> float:
        """Return the wait for a confirmation: at least as long as the node needs for `_skip`."""
        return with_round_trips(self._scope, SEND_S, RECONNECT_TRIPS)

    def _skip(self, nodes: Collection[NodeId], waited_s: float) -> None:
        skip_peers(self._scope, nodes, waited_s)
        self._ask()

    def _ask(self) -> None:
        self._asked_at = monotonic()
        ask_silent_peers(self._scope)
