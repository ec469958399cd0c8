"""Fast path for joins and leaves in channels that nobody watches.

It creates no event and no `Changed` effect, because the writer knows what changed: it updates the
cached member lists of the channel and notifies their waiters directly. Both functions require the
lock, and return False, with nothing changed, if the caller must take the normal path.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.inbox import Inbox

__all__ = ["join_unwatched", "leave_unwatched"]

_HAS_EFFECTS: Final = 2  # see `Replication.add`


def join_unwatched(core: Core, channel: str, mailbox: Inbox, group: str, meta: bytes) -> bool:
    """Add the client of `mailbox` to `channel`, unless it is a member or replaces one."""
    engine, scope, client = core.engine, mailbox.scope, mailbox.client
    if (core.watchers.any and core.watchers.may_watch(channel)) or client in engine.replacing:
        return False
    if not (status := engine.add(scope, channel, client, group, meta, monotonic())):
        return False
    mailbox.enter(channel)
    core.member_caches.touch(scope, channel, engine.me, client)
    if status == _HAS_EFFECTS:
        core.perform()
    return True


def leave_unwatched(core: Core, channel: str, mailbox: Inbox) -> bool:
    """Remove the client of `mailbox` from `channel`, if it is a member."""
    engine, scope, client = core.engine, mailbox.scope, mailbox.client
    if core.watchers.any and core.watchers.may_watch(channel):
        return False
    if not (status := engine.end(scope, channel, client, monotonic())):
        return False
    mailbox.leave((channel,))
    core.member_caches.touch(scope, channel, engine.me, client)
    if status == _HAS_EFFECTS:
        core.perform()
    return True
