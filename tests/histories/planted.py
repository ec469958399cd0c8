"""Bugs in the runtime, which the processes of a run can plant in themselves."""

from collections.abc import Callable
from typing import Final
from unittest.mock import patch

from crdtpubsub import Exit, Message
from crdtpubsub._protocol.delivery.jobs.job import Ending
from crdtpubsub._runtime.clients.desk import Desk
from crdtpubsub._runtime.clients.mailbox import Mailbox
from crdtpubsub._runtime.io.mailbox_desk import MailboxDesk


def _finish_failed_jobs() -> None:
    end = Desk.end
    patch.object(Desk, "end", lambda self, ids, _: end(self, ids, Ending.FINISHED)).start()


def _leave_recalled_jobs_queued() -> None:
    patch.object(MailboxDesk, "take_back", lambda _, ids: [*ids]).start()


def _never_mark_gaps() -> None:
    patch.object(Mailbox, "put_gap", lambda _self, _gap=None: None).start()


def _mark_gaps_late() -> None:
    put_gap, take = Mailbox.put_gap, Mailbox.take
    postponed: dict[int, int] = {}  # id of a mailbox -> messages to read before its mark

    def postpone(self: Mailbox, _gap: object = None) -> None:
        postponed[id(self)] = 20

    def take_and_mark(self: Mailbox, loop=None) -> Message | Exit | None:
        item = take(self, loop)
        if item is not None and id(self) in postponed:
            postponed[id(self)] -= 1
            if postponed[id(self)] <= 0:
                del postponed[id(self)]
                with self._fan_out.lock:
                    put_gap(self)
        return item

    patch.multiple(Mailbox, put_gap=postpone, take=take_and_mark).start()


PLANTED: Final[dict[str, tuple[Callable[[], None], set[str]]]] = {
    "a failed job counts as finished": (_finish_failed_jobs, {"lost_job"}),
    "a recalled job stays in its queue": (_leave_recalled_jobs_queued, {"unmarked_repeat"}),
    "a gap is never marked": (_never_mark_gaps, {"silent_loss"}),
    "a gap is marked behind later messages": (_mark_gaps_late, {"late_gap", "silent_loss"}),
}
"""By name: the function that plants the bug, and the rules of which one must notice it."""
