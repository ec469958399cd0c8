"""The id, name and state of a node, and whether a call may proceed or wait.

The rule: a flag that is set is never cleared. `Node.drain` and `Node.close` set the flags in these
orders:

    drain    draining (no new clients and joins) > sealed (no new messages) > closing
    close    closing > sealed
"""

from __future__ import annotations

import os
from collections.abc import Callable
from math import inf
from operator import call
from typing import Final

from crdtpubsub.concurrency.forks import detect_fork, fork_mark
from crdtpubsub.concurrency.native import get_ident
from crdtpubsub.errors import ClosedError, ForkedError, WouldBlockError
from crdtpubsub.names import NodeId

CLOSE_MAX_S: Final = 8.0
"""Maximum time that a closing node waits for slow peers that still make progress.

Less than the 10 s that `docker stop` and supervisord give a process.
"""


class Status:
    """The state of a node. Any thread may read it without the lock."""

    def __init__(self, name: str | None) -> None:
        self.given_name = name
        # Empty until the node has started. Callers may proceed as soon as it is set, so the start
        # sets it last.
        self.endpoint = ""
        self.closing = False
        # Set and tested under the lock. So it also refuses a caller that passed `check` earlier,
        # and has waited for the lock since.
        self.sealed = False
        self.forked = False  # the node was started in the parent of this process
        self.refusing = False  # closing, sealed or forked, as one flag for a fast test
        self.draining = False  # no new clients and joins; implied by `sealed`
        self.close_max_s = CLOSE_MAX_S
        self.awaits_reconnects = True  # whether a flush waits for other nodes on an empty broker
        self.drain_deadline = inf  # of a finished drain; it also limits the wait of `close`
        self.io_thread: int | None = None  # the thread id
        self.io_locks: tuple[Callable[[], bool], ...] = ()
        """One function for each lock that the I/O thread needs. It returns whether the calling
        thread holds that lock."""
        self.renew_id()

    def renew_id(self) -> None:
        self.id = NodeId(os.urandom(16).hex())
        self.name = self.given_name or f"node-{self.id[:8]}"

    def check(self) -> None:
        """Raise unless this node runs, in this process."""
        # `fork_mark[0]` is 0 in a forked child until `detect_fork` has run, which sets `forked`.
        if self.endpoint and not self.closing and not self.forked and fork_mark[0]:
            return
        self.check_process()
        if self.closing:
            raise ClosedError(
                f"node {self.name} is closed and cannot be started again; create a new one"
            )
        raise ClosedError(
            f"node {self.name} is not started; use `async with Node(...)` or `with SyncNode(...)`"
        )

    def check_process(self) -> None:
        """Raise `ForkedError` if the node was started in the parent of this process."""
        if not fork_mark[0]:
            detect_fork()
        if self.forked:
            raise ForkedError(
                f"node {self.name} was started before os.fork(); create a new one in this process"
            )

    def seal(self) -> None:
        """Refuse all new work but replies and leaves. Requires the lock."""
        self.draining = self.sealed = self.refusing = True

    def check_joining(self, *, outlives_drain: bool) -> None:
        """Raise `ClosedError` unless this draining node accepts a new client or a join.

        Until it is sealed, the node still accepts the clients with `outlives_drain=True`.
        """
        if self.sealed or self.closing:
            raise self.refusal()
        if not outlives_drain:
            advice = "accepted work can subscribe with outlives_drain=True"
            raise ClosedError(f"{self.refusal()}; {advice}")

    def refusal(self) -> ClosedError:
        state = "closed" if self.closing else "draining"
        return ClosedError(f"node {self.name} is {state} and accepts no new work; nothing was done")

    def cannot_wait(self) -> str:
        """Return why the calling thread must not wait for this node, or "" if it may."""
        if self.io_thread == get_ident():
            return "this is the I/O thread of the node"
        if any(map(call, self.io_locks)):  # this thread holds one of these locks
            return "this thread is inside another call of the same node"
        return ""

    def check_can_wait(self) -> None:
        """Raise `WouldBlockError` if waiting for this node would deadlock the calling thread."""
        if not fork_mark[0]:
            self.check_process()
        if why := self.cannot_wait():
            raise WouldBlockError(
                f"nothing was done: this call must wait, and {why}; call it from another thread or "
                "task"
            )
