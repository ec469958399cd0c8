"""Opens and closes scopes.

Closing a scope ends the memberships of its local clients, each with an `Exit`. With few members,
one transaction does that. With many, a `ScopeCloser` queues the exits in batches.
"""

from collections.abc import Callable

from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.message import Exit
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.operations.readiness import Readiness
from crdtpubsub._runtime.operations.sharding import Shard
from crdtpubsub._runtime.operations.views import ShardedViews, Views
from crdtpubsub._runtime.status import CLOSE_MAX_S
from crdtpubsub._util.system import monotonic


class Scopes:
    def __init__(
        self, core: Core, readiness: Readiness, before_close: Callable[[str], object]
    ) -> None:
        self._core = core
        self._before_close = before_close
        self._readiness = readiness

    def needed_until(self, since: float) -> float:
        """Return until when a closing scope may wait while `is_needed`.

        It waits for the peer timeout, which each step of a new node's handshakes renews.
        """
        discovery = self._core.engine.cluster.discovery
        return max(since, discovery.stepped_at) + min(discovery.patience_s, CLOSE_MAX_S)

    def open(self, scope: str, sharded: bool | None) -> bool:
        """Open a scope unless it is open; return whether it is sharded."""

        def command(writer: LocalWriter) -> None:
            if scope not in self._core.scopes:
                if sharded:  # its reads wait for each channel's list
                    self._readiness.trust([scope])
                else:
                    self._readiness.on_opened(scope)
            writer.open_scope(scope, sharded=sharded)

        self._core.write(command, lambda: None)
        with self._core.lock:
            if scope not in self._core.engine.replication.scopes:  # the call was postponed
                return bool(sharded)
            return self._core.engine.sharded_state(scope) is not None

    def views[M](self, scope: str, member: Callable[..., M], *, sharded: bool = False) -> Views[M]:
        with self._core.lock:
            if sharded:
                return ShardedViews(self._core, scope, member)
            return Views(self._core, scope, member)

    def shard(self, scope: str) -> Shard:
        return Shard(self._core, scope)

    def is_needed(self, scope: str) -> bool:
        """Return whether unrouted messages, removals or lasting channels delay a scope's close."""
        core = self._core

        def command(_writer: object) -> bool:
            if core.dispatcher.late_routing.has_unrouted(scope):
                return True
            awaits_holders = core.engine.replication.ask_about_lasting(scope)
            return awaits_holders or core.dispatcher.removals.has_pending(scope)

        return core.write(command, expected=lambda: False)

    def close(self, scope: str) -> ScopeCloser | None:
        """Close a scope; or, if it has more than one batch of local members, return its closer.

        A reentrant call is postponed as a whole, so it cannot work in batches.
        """
        core = self._core
        memberships_max = core.config.slice_births
        with core.lock as reentrant:
            state = None if reentrant else core.engine.replication.scopes.get(scope)
            if state is not None and state.members.size(core.engine.me) > memberships_max:
                self._before_close(scope)
                return ScopeCloser(core, scope)
        self.close_at_once(scope)
        return None

    def close_at_once(self, scope: str) -> None:
        removals = self._core.dispatcher.removals
        # Apply the pending removals first, without waiting for their owners any longer.
        self._core.write(lambda _: removals.stop_waiting(scope), lambda: None)
        self._core.write(lambda _: self._before_close(scope), lambda: None)
        self._core.write(lambda writer: writer.close_scope(scope), lambda: 0)


class ScopeCloser:
    """Closes one scope in steps. Call `close`, and then `queue_exits` until it returns False.

    100,000 exits in one transaction would hold the lock for over a second.
    """

    def __init__(self, core: Core, scope: str) -> None:
        self._core = core
        self._scope = scope
        # The exits to queue, as two parallel lists. With a list of pairs, the many new tuples would
        # trigger full garbage collections.
        self._mailboxes: list[Inbox] = []
        self._channels: list[str] = []
        self._queued = 0  # the index of the next exit to queue

    def close(self) -> None:
        self._core.transaction(self._close, lambda: None)

    def queue_exits(self) -> bool:
        """Queue one batch of exits; return whether more are owed."""
        self._core.transaction(self._queue_exits, lambda: None)
        return self._queued < len(self._channels)

    def _close(self) -> None:
        core = self._core
        core.dispatcher.removals.stop_waiting(self._scope)
        for mailbox in core.mailboxes.values():
            if mailbox.scope == self._scope:
                self._mailboxes += [mailbox] * len(mailbox.channels)
                self._channels += sorted(mailbox.channels)
                # The recovery from an interrupt queues an `Exit` for each removed membership in
                # `channels`. Clear them, since this object queues those exits.
                mailbox.leave_all()
        core.engine.writer(monotonic()).close_scope(self._scope, exits=False)
        core.perform()

    def _queue_exits(self) -> None:
        end = min(self._queued + self._core.config.slice_births, len(self._channels))
        for at in range(self._queued, end):
            mailbox = self._mailboxes[at]
            channel = self._channels[at]
            # Skip a client that is a member again: it has rejoined, or an interrupt prevented the
            # close.
            if channel not in mailbox.channels:
                exits_before = mailbox.exits_total
                self._core.wakeups.to_wake.add(mailbox.bell)
                try:
                    mailbox.put_exit(Exit(channel, "closed"))
                except BaseException:  # an interrupt: the next batch must not repeat this exit
                    if mailbox.exits_total > exits_before:
                        self._queued += 1
                    raise
            self._queued = at + 1
