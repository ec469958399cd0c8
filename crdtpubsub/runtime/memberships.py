"""Joins and leaves of local clients."""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
from typing import Final

from crdtpubsub import fast
from crdtpubsub.engine import events as ev
from crdtpubsub.errors import ClosedError, ConfigError
from crdtpubsub.runtime.expected import expected_changes
from crdtpubsub.runtime.fast.join import join_unwatched, leave_unwatched
from crdtpubsub.runtime.fast.memory import collect_new
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.node import RunningNode

__all__ = ["MembershipWriter"]

BULK_JOINS: Final = 100
"""After more joins than this in one call, collect the young generation: see `collect_new`."""


class MembershipWriter:
    """Applies the joins and leaves of one node's clients. Thread-safe."""

    __slots__ = ("_fast_path", "_runtime")

    def __init__(self, runtime: RunningNode) -> None:
        self._runtime = runtime
        self._fast_path = fast.enabled

    def join(
        self, channel: str, mailbox: Inbox, group: str = "", meta: bytes | None = None
    ) -> None:
        """Add the client of `mailbox` to `channel`, or update its membership.

        Raises:
            ClosedError: the node, the scope or the client is closed; nothing was changed.
        """
        runtime = self._runtime
        runtime.check()
        runtime.core.transaction(self._join, _nothing, channel, mailbox, group, meta)

    def join_by_id(self, join: ev.Join) -> None:
        """Look up a local client by its id, and add it to the channel.

        Raises:
            ClosedError: the scope has no open client with this id; nothing was changed.
        """
        self._runtime.check()
        mailbox = self._runtime.core.mailboxes.get(join.client)
        if mailbox is None or mailbox.scope != join.scope:
            raise ClosedError(f"this node has no open client {join.client!r}; nothing was changed")
        self.join(join.channel, mailbox, join.group, join.meta)

    def leave(self, channel: str, client: str, mailbox: Inbox) -> bool:
        """Remove `client` from `channel` at its own request; return whether it was a member.

        Do nothing if `mailbox` is no longer registered, because a new client may have reused the
        id.
        """
        runtime = self._runtime
        runtime.check()
        return runtime.core.transaction(self._leave, _is_member, channel, client, mailbox)

    def join_many(
        self,
        scope: str,
        rows: Sequence[tuple[str, Inbox]],
        group: str = "",
        meta: bytes | None = None,
    ) -> int:
        """Join each (channel, inbox) pair in one transaction; return how many are new members.

        Clients that were closed meanwhile are skipped.

        Raises:
            ClosedError: the node or the scope is closed; nothing was changed.
        """
        core = self._runtime.core

        def action() -> int:
            open_rows = [row for row in rows if not row[1].closed]
            if group:
                for _, mailbox in open_rows:
                    _check_group(mailbox)
            members = [(channel, mailbox.client) for channel, mailbox in open_rows]
            joined = core.engine.handle(ev.JoinMany(scope, members, group, meta), monotonic())
            for channel, mailbox in open_rows:  # `Changed` may omit members of unobserved channels
                mailbox.enter(channel)
            core.perform()
            return joined

        event = ev.JoinMany(scope, [(channel, mailbox.client) for channel, mailbox in rows])
        joined = self._runtime.locked(action, expected=lambda: expected_changes(core.engine, event))
        if len(rows) > BULK_JOINS:
            collect_new()
        return joined

    def leave_many(self, scope: str, rows: Sequence[tuple[str, Inbox]]) -> int:
        """Remove each (channel, inbox) pair at its own request; return how many were members."""
        core = self._runtime.core

        def action() -> int:
            members = [
                (core.engine.me, channel, mailbox.client)
                for channel, mailbox in rows
                if core.mailboxes.get(mailbox.client) is mailbox  # the id may have been reused
            ]
            left = core.engine.handle(ev.LeaveMany(scope, members, by_client=True), monotonic())
            core.perform()
            return left

        return self._runtime.locked(
            action,
            draining=True,
            expected=lambda: sum([channel in mailbox.channels for channel, mailbox in rows]),
        )

    # ---------------------------------------------------------------- under the lock

    def _join(self, channel: str, mailbox: Inbox, group: str, meta: bytes | None) -> None:
        runtime = self._runtime
        if mailbox.closed:
            raise ClosedError("the client was closed; nothing was changed")
        if runtime.draining:
            raise runtime.refusal()
        if group:
            _check_group(mailbox)
        core = runtime.core
        if self._fast_path and join_unwatched(core, channel, mailbox, group, meta or b""):
            return
        join = ev.Join(mailbox.scope, channel, mailbox.client, group, meta)
        core.engine.handle(join, monotonic())
        core.perform()

    def _leave(self, channel: str, client: str, mailbox: Inbox) -> bool:
        core = self._runtime.core
        if core.mailboxes.get(client) is not mailbox:
            return False
        if self._fast_path and leave_unwatched(core, channel, mailbox):
            return True
        leave = ev.Leave(mailbox.scope, channel, core.engine.me, client, by_client=True)
        left = core.engine.handle(leave, monotonic())
        core.perform()
        return bool(left)


def _check_group(mailbox: Inbox) -> None:
    """Reject a queue group member that receives no messages, since its share would be lost."""
    if not mailbox.takes_messages:
        raise ConfigError(
            f"queue needs a client that gets messages, and {mailbox.client!r} has max_pending=0"
        )


def _nothing(*_: object) -> None:
    """Return the result of a postponed join."""


def _is_member(channel: str, _client: str, mailbox: Inbox) -> bool:
    """Return the expected result of a postponed leave."""
    return channel in mailbox.channels
