"""The state of an outgoing request while its caller waits."""

from __future__ import annotations

from typing import Final

from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.message import Message
from crdtpubsub.runtime.recipient import To
from crdtpubsub.runtime.ticket import Ticket

__all__ = ["PendingRequest"]

_NO_NODE: Final = NodeId("")


class PendingRequest(Ticket):
    """A request or an invitation to one client.

    The fields change under the lock; the caller reads them when its wait has ended. `outcome` is
    the result of the delivery, and `reply` is the client's answer.
    """

    __slots__ = ("channel", "client", "ended", "gone", "id", "outcome", "owner", "reply")

    def __init__(self) -> None:
        super().__init__()
        self.owner = _NO_NODE  # the recipient's node
        self.client = ""
        self.channel = ""
        self.id = 0  # 0: only an outcome is expected, no reply
        self.outcome: Outcome | None = None
        self.reply: Message | None = None
        self.gone = False  # the recipient's node is down, or has left
        self.ended = False  # this node has closed

    def set_recipient(self, to: To) -> None:
        """Set the recipient."""
        assert to.owner is not None
        self.owner, self.client, self.channel = to.owner, to.client, to.channel
