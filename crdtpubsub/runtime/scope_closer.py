"""Closes a large scope at once, and queues the exits of its clients in batches."""

from __future__ import annotations

from time import monotonic

from crdtpubsub.engine import events as ev
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.message import Exit

__all__ = ["ScopeCloser"]


class ScopeCloser:
    """Closes one scope. 100,000 exits in one transaction would hold the lock for over a second."""

    def __init__(self, core: Core, scope: str) -> None:
        self._core = core
        self._scope = scope
        # The exits that are owed. A list of pairs would cause full garbage collections.
        self._mailboxes: list[Inbox] = []
        self._channels: list[str] = []
        self._queued = 0

    def is_needed(self) -> bool:
        """Return whether the scope has more than one batch of local members.

        A reentrant call is postponed as a whole, so it cannot work in batches.
        """
        engine = self._core.engine
        with self._core.lock as reentrant:
            if reentrant or self._scope not in engine.scopes():
                return False
            return engine.set_of(self._scope).size(engine.me) > self._core.config.slice_births

    def close(self) -> None:
        """Close the scope, and remember the exits that are owed."""
        self._core.transaction(self._close, lambda: None)

    def queue_exits(self) -> bool:
        """Queue one batch of exits; return whether more are owed."""
        self._core.transaction(self._queue_exits, lambda: None)
        return self._queued < len(self._channels)

    def _close(self) -> None:
        core = self._core
        for mailbox in core.mailboxes.values():
            if mailbox.scope == self._scope:
                self._mailboxes += [mailbox] * len(mailbox.channels)
                self._channels += sorted(mailbox.channels)
        core.engine.handle(ev.CloseScope(self._scope, exits=False), monotonic())
        core.perform()

    def _queue_exits(self) -> None:
        end = min(self._queued + self._core.config.slice_births, len(self._channels))
        for at in range(self._queued, end):
            mailbox, channel = self._mailboxes[at], self._channels[at]
            # A client is a member if an interrupt prevented the close, or if it has joined again.
            if channel not in mailbox.channels:
                before = mailbox.exits_total
                self._core.to_wake.add(mailbox.bell)
                try:
                    mailbox.put_exit(Exit(channel, "closed"))
                except BaseException:  # an interrupt: the next batch must not repeat this exit
                    self._queued += mailbox.exits_total > before
                    raise
            self._queued = at + 1
