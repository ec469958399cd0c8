"""Sends the requests of local callers, and ends their wait. `replies.py` is the other side."""

from collections.abc import Collection

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.engine.messaging.outcome import MEMBER_GONE
from crdtpubsub._protocol.engine.messaging.outcome import Outcome as Outcome  # noqa: PLC0414  (for `_api/`)
from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub._runtime.core import Core, unexpected


class RequestOperations:
    """Takes the lock for requests. The caller must end each request with `forget`.

    A `join` of another node's client also has a `PendingRequest`. It does not use `ask`, but it
    must call `forget` too.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self.make_message = core.make_message  # for `_api/`, which turns a reply into a `Message`

    def ask(
        self,
        pending: PendingRequest,
        message: Outgoing,
        excluded: Collection[GroupMember],
        timeout_s: float,
    ) -> int | None:
        """Send a request to a member that is not in `excluded`. Its outcome arrives in `pending`.

        Return None if it has a recipient. Otherwise return the number of members that were
        eligible, but are not reachable.
        """
        core = self._core
        core.status.check()
        core.status.check_can_wait()
        # `check_can_wait` has refused a call that would be postponed, so `unexpected` never runs.
        return core.transaction(self._ask_locked, unexpected, pending, message, excluded, timeout_s)

    def _ask_locked(
        self,
        pending: PendingRequest,
        message: Outgoing,
        excluded: Collection[GroupMember],
        timeout_s: float,
    ) -> int | None:
        core = self._core
        if core.status.sealed:
            raise core.status.refusal()
        return core.dispatcher.requests.ask(pending, message, excluded, timeout_s)

    def is_recipient_gone(self, scope: str, pending: PendingRequest) -> bool:
        """Return whether the recipient of a failed request is no member any more.

        Either node has refused the request, or the recipient's node has discarded it unread.
        """
        engine = self._core.engine
        owner = pending.owner
        self._core.status.check()
        if pending.outcome in MEMBER_GONE:
            return True
        with self._core.lock:
            is_member = engine.member_set(scope).is_member(
                owner, pending.message.channel, pending.client
            )
            return not (is_member and engine.is_visible(owner))

    def forget(self, pending: PendingRequest) -> None:
        """Stop waiting, and take an unsent request back. A later reply is counted as late."""
        core = self._core
        is_open = pending.number != 0 and not pending.ready  # it gets a number when it is queued
        if is_open and not core.status.forked:
            # If an interrupt prevents the next line, the I/O thread finds the request overdue, and
            # ends it.
            pending.deadline = 0.0
            core.transaction(core.dispatcher.requests.give_up, lambda _pending: None, pending)
