"""What jobs need from a driver, besides the methods of every driver."""

from collections.abc import Sequence
from typing import Protocol

from crdtpubsub._protocol.delivery.driver import Driver
from crdtpubsub._protocol.delivery.jobs.borrower import Desk
from crdtpubsub._protocol.delivery.jobs.job import Job


class JobDriver(Driver, Protocol):
    def desk_of(self, client: str) -> Desk | None:
        """Return the desk of a local client, if that is open and receives messages."""

    def save_given_up(self, jobs: Sequence[Job], cause: str) -> None:
        """Have these jobs of one queue saved, so that an operator can retry them."""

    def update_saved(self, jobs: Sequence[Job]) -> None:
        """Have the failures of these jobs from the disk saved."""

    def forget_saved(self, jobs: Sequence[Job]) -> None:
        """Have these jobs deleted from the disk: this node no longer owns them."""
