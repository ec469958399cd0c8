"""Calls that wait for other processes, but only briefly for one that hangs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from crdtpubsub import (
    Address,
    NodeId,
    Outcome,
    QueueFullError,
    Receipt,
    Scope,
)
from crdtpubsub.api.joining import hung_peers, skip_peers
from crdtpubsub.api.starting import confirm_or_hold, confirmed, wait_for_links
from crdtpubsub.concurrency.timeouts import time_limit
from crdtpubsub.django.isolation import log
from crdtpubsub.system import monotonic

START_S: Final = 0.6
"""The longest wait of a new process for a process that hangs."""
SEND_S: Final = 0.5
"""The longest wait of a sender for a process that hangs."""
PROBE_S: Final = 0.1
"""The last part of `SEND_S`, in which the sender finds out which processes of a group hang."""
HUNG_S: Final = 2.0
"""After a timeout a process counts as hung for this time, and then while its node is suspected."""
HUNG_SEND_S: Final = 0.005
"""Replaces `SEND_S` for a group with a process that hangs: enough for a message to leave."""


class Peers:
    """The other processes of a scope, and which of them hang."""

    def __init__(self, scope: Scope, expiry_s: float) -> None:
        self._scope = scope
        self._expiry_s = expiry_s
        self._hung: dict[NodeId, float] = {}  # node id -> until when the node counts as hung

    async def meet(self) -> None:
        """Wait until the other processes have answered. The node keeps messages for the rest."""
        if silent := await wait_for_links(self._scope, START_S):
            log.info("some processes do not answer: %s", ", ".join(silent))
            peers = self._scope.node.peers()
            unlinked = [peer.node for peer in peers if not peer.linked and peer.state != "down"]
            self._note_hung([*unlinked, *map(NodeId, silent)])
            skip_peers(self._scope, unlinked)

    async def send(self, address: Address, data: bytes) -> Outcome:
        """Send to one client, and return when its process has the message, or hangs."""
        patience_s = 0.0 if address.node in self.hanging() else SEND_S
        try:
            async with time_limit(patience_s):
                return await confirm_or_hold(self._scope, address, data, self._expiry_s)
        except TimeoutError:
            if patience_s:
                self._note_hung([address.node])
        except QueueFullError:  # an earlier release takes it unconfirmed; else a reported loss
            await self._scope.send(address, data)
        return Outcome.UNKNOWN

    async def publish(
        self, channel: str, data: bytes, max_age_s: float | None = None
    ) -> Receipt | None:
        """Publish, and return when the processes of the members have the message.

        Return None if a process hangs. That process receives the message later and in order.
        """
        hung = self.hanging()
        one_hangs = bool(hung) and not self._nodes_of(channel).isdisjoint(hung)
        wait_s = HUNG_SEND_S if one_hangs else SEND_S - PROBE_S
        try:
            return await confirmed(
                self._scope, channel, data, self._expiry_s, max_age_s, wait_s=wait_s
            )
        except TimeoutError:
            if not one_hangs:
                await asyncio.gather(*map(self._probe, sorted(self._nodes_of(channel))))
        except QueueFullError:  # an earlier release takes it unconfirmed; else a reported loss
            await self._scope.publish(channel, data, max_age_s=max_age_s)
        return None

    def _nodes_of(self, channel: str) -> set[NodeId]:
        return {member.node for member in self._scope.members(channel)}

    async def _probe(self, node: NodeId) -> None:
        """Send to a client that does not exist, and note the node as hung if no answer comes."""
        with suppress(QueueFullError):
            receipt = await self._scope.send(Address(node, "probe"), None, confirm=PROBE_S)
            if receipt.owners[node] not in (Outcome.UNKNOWN, Outcome.REFUSED_LAGGING):
                return
        self._note_hung([node])

    def hanging(self) -> set[NodeId]:
        """Return the nodes that joins skip, and those for which a send has timed out."""
        if self._hung:
            now = monotonic()
            if min(self._hung.values()) <= now:
                peers = self._scope.node.peers()
                suspects = {peer.node for peer in peers if peer.state == "suspect"}
                hung = self._hung.items()
                self._hung = {who: until for who, until in hung if until > now or who in suspects}
        return hung_peers(self._scope).union(self._hung)

    def _note_hung(self, nodes: Iterable[NodeId]) -> None:
        self._hung = {**self._hung, **dict.fromkeys(nodes, monotonic() + HUNG_S)}
