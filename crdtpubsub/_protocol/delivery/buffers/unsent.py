"""A message that is sent to nobody yet: at the limit of the jobs, or for lack of credit."""

from abc import abstractmethod
from collections.abc import Callable

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.driver import Waiter
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub.errors import CrdtPubSubError

Publish = Callable[[Outgoing, Blockers], Receipt]


class Unsent(Waiter):
    """The node sends it for its caller, so the calls keep their order.

    Once it is `ready`, it has a `receipt` or an `error`.
    """

    receipt: Receipt
    error: CrdtPubSubError | None = None

    def __init__(self, message: Outgoing) -> None:
        super().__init__()
        self.message = message
        self.blockers: Blockers = []  # what its caller must wait for afterwards

    @abstractmethod
    def stop_waiting(self) -> None:
        """Leave the line, because the caller was cancelled or cannot wait. Requires the lock."""
