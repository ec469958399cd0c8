"""Bugs in returns and in the prefetch, which the processes of a run can plant in themselves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from unittest.mock import patch

from crdtpubsub._protocol.delivery.prefetch.offers import Offers
from crdtpubsub._protocol.delivery.routing.jobs import Jobs
from crdtpubsub._protocol.delivery.routing.returned import ReturnedMessages
from crdtpubsub._protocol.engine.messaging.returns import PendingReturns


def _never_returned() -> None:
    patch.object(PendingReturns, "add", lambda *_: False).start()


def _never_moved() -> None:
    patch.object(ReturnedMessages, "_may_move", lambda *_: False).start()


def _forward_returned_jobs(times: int) -> None:
    forward = Jobs.forward

    def faulty(self, row, group, since, after=(), returned_by=()):
        if not returned_by:
            return forward(self, row, group, since, after)
        for _ in range(times):
            forward(self, row, group, since, after, returned_by)
        return True

    patch.object(Jobs, "forward", faulty).start()


def _never_waits() -> None:
    patch.object(Jobs, "wait_again", lambda *_: None).start()


def _never_busy() -> None:
    patch.object(Offers, "may_refuse", lambda *_: False).start()


PLANTED: Final[dict[str, tuple[Callable[[], None], str]]] = {
    "the receiver acknowledges without returning": (_never_returned, "silent_job_loss"),
    "the publisher drops a returned job": (lambda: _forward_returned_jobs(0), "silent_job_loss"),
    "the publisher repeats a returned job": (lambda: _forward_returned_jobs(2), "duplicate"),
    "the publisher reports a job that could move": (_never_moved, "needless_job_loss"),
    "the publisher drops a job that was refused as busy": (_never_waits, "silent_job_loss"),
    "a busy worker accepts every job": (_never_busy, "exceeded_prefetch"),
}
"""By name: the function that plants the bug, and the rule that must notice it."""
