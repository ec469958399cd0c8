"""Watching the members of a scope, and waiting until peers have replicated them."""

from __future__ import annotations

from contextlib import suppress
from math import inf
from sys import maxsize
from typing import Final

from crdtpubsub.api.grace import GraceReader
from crdtpubsub.api.types import Member, Peer, peers_of
from crdtpubsub.api.validation import (
    check_interval,
    check_prefix,
    check_timeout,
    check_token,
)
from crdtpubsub.api.waits import wait_until_seen, wait_until_seen_by_all
from crdtpubsub.api.watch import Watch, WatchReader
from crdtpubsub.concurrency.waits import next_signal, wait_until
from crdtpubsub.crdt.token import Token
from crdtpubsub.errors import ClosedError, ConfigError, NotSeenError, QueueFullError, short_repr
from crdtpubsub.names import check_channel
from crdtpubsub.runtime.clients.watchers import CHANGES_MAX, ROWS_MAX, WatchFeed
from crdtpubsub.runtime.operations.consistency import NO_LINK
from crdtpubsub.runtime.operations.views import Views
from crdtpubsub.runtime.runtime import Runtime
from crdtpubsub.system import monotonic

_ANSWER_S: Final = 1.0
"""`met` waits this long for a node that is dialled and does not answer."""

_POLL_S: Final = 0.005
"""Poll interval of `met`, because a refused connection wakes no waiter."""

_ASK_AGAIN_S: Final = 0.1

_ASK_AGAIN_FIRST_S: Final = 0.005
"""A node that has just linked is behind for as long as one frame takes."""

_ASK_AGAIN_PER_DIGEST_S: Final = 0.0005
_BACKOFF_MAX: Final = 5

_ASK_AGAIN_PER_PEER_S: Final = 0.02
"""Retry interval per peer. If 50 nodes request digests at once, answering takes them a second, and
faster retries would keep them busy for ever."""


class Presence:
    """Watches members, and waits for them and for other nodes: the work behind `Node`."""

    def __init__(self, runtime: Runtime, scope: str, views: Views[Member]) -> None:
        self._runtime = runtime
        self._scope = scope
        self._views = views

    def watch(
        self,
        channel: str | None = None,
        *,
        prefix: str | None = None,
        interval: float = 0.0,
        grace_s: float = 0.0,
    ) -> Watch:
        check_interval(interval)
        check_interval(grace_s, "grace_s")
        if prefix is not None:
            check_prefix(prefix)  # or a bad prefix would fail later, in the I/O thread
        if channel is not None:
            check_channel(channel)
            if prefix is not None:
                raise ConfigError("channel and prefix cannot be combined")
        feed = WatchFeed(self._scope, channel, prefix or "", ROWS_MAX if interval else CHANGES_MAX)
        if grace_s:
            return Watch(GraceReader(self._runtime, feed, interval, grace_s))
        return Watch(WatchReader(self._runtime, feed, interval))

    async def wait_for(
        self, channel: str, count: int = 1, *, timeout: float | None = None
    ) -> tuple[Member, ...]:
        check_channel(channel)
        check_timeout(timeout)
        if type(count) is not int or count > maxsize:
            raise ConfigError(f"count must be an integer, got {short_repr(count)}")
        members: tuple[Member, ...] = ()

        def enough() -> bool:
            nonlocal members
            if self._views.count(channel) < count:
                return False
            members = self._views.members(channel)
            return len(members) >= count  # a member may have left in between

        self._runtime.status.check()
        self._runtime.status.check_can_wait()
        bell = self._runtime.queries.begin_waiting(self._scope, channel)
        try:
            await wait_until(
                bell,
                enough,
                timeout_s=timeout,
                timeout_message=lambda: (
                    f"{channel!r} has {self._views.count(channel)} members "
                    f"after {timeout} s, not {short_repr(count)}{self._no_peers_hint()}"
                ),
            )
        finally:
            self._runtime.queries.end_waiting(self._scope, channel, bell)
        return members

    def _no_peers_hint(self) -> str:
        """Return a hint for a timeout error if this node has no peers, the most common cause."""
        if peers_of(self._runtime):
            return ""
        return "; no other node was discovered: run `crdtpubsub doctor` to find out why"

    def token(self) -> Token:
        if (token := self._runtime.consistency.token(self._scope)) is None:
            raise QueueFullError("too many unconfirmed changes for a token; call synced() first")
        self._runtime.consistency.push_pending_changes(self._scope)  # another node may await them
        return token

    async def synced(self, token: Token | None = None, *, timeout: float | None = None) -> None:
        check_timeout(timeout)
        if token is None:
            token = self._runtime.consistency.token(self._scope, exact=True)
        if token is not None:
            check_token(token)
            await wait_until_seen_by_all(self._runtime, self._scope, token, timeout)
            return
        if skipped := await self.converged(timeout=timeout):
            missing = {str(peer.node): (peer.name, NO_LINK) for peer in skipped}
            raise NotSeenError(missing=missing, waited_s=timeout)

    async def met(self, count: int = 1, *, timeout: float | None = None) -> tuple[Peer, ...]:
        check_timeout(timeout)
        if type(count) is not int or count < 0:
            raise ConfigError(f"count must be a non-negative integer, got {short_repr(count)}")
        until = inf if timeout is None else monotonic() + timeout
        runtime = self._runtime
        runtime.status.check_can_wait()
        dialled_at: dict[str, float] = {}
        while True:
            now, awaited = monotonic(), runtime.unanswered_dials()
            linked = tuple(peer for peer in peers_of(self._runtime) if peer.linked)
            dialled_at = {endpoint: dialled_at.get(endpoint, now) for endpoint in awaited}
            dialling = any(now - at < _ANSWER_S for at in dialled_at.values())
            if len(linked) >= count and not dialling:
                break
            if now >= until:
                if len(linked) >= count:
                    break
                raise TimeoutError(
                    f"no other node answered within {timeout:g} s; `crdtpubsub doctor` says why"
                    if not linked
                    else f"{len(linked)} other nodes answered within {timeout:g} s, "
                    f"not {short_repr(count)}"
                )
            pause_s = _POLL_S if dialling else until - now
            await next_signal(runtime.bell, lambda: False, None if pause_s == inf else pause_s)
        if linked:
            left_s = None if timeout is None else max(until - monotonic(), 0.02)
            await self.converged(timeout=left_s)
        return tuple(peer for peer in peers_of(self._runtime) if peer.linked)

    async def converged(self, *, timeout: float | None = None) -> tuple[Peer, ...]:
        check_timeout(timeout)
        runtime = self._runtime
        runtime.status.check()
        runtime.status.check_can_wait()
        consistency = runtime.consistency
        until = inf if timeout is None else monotonic() + timeout
        for token in consistency.tokens_beyond_digests():
            remaining_s = None if timeout is None else max(until - monotonic(), 0.0)
            with suppress(ClosedError):  # that scope was closed meanwhile
                await wait_until_seen(runtime, token, timeout_s=remaining_s, linked_only=True)
        stamps = consistency.request_digests()

        def skipped() -> tuple[Peer, ...]:
            unlinked = consistency.unlinked(stamps)
            return tuple(peer for peer in peers_of(runtime) if peer.node in unlinked)

        def timeout_message() -> str:
            differing = consistency.out_of_sync(stamps)
            names = ", ".join(p.name for p in peers_of(self._runtime) if p.node in differing)
            unlinked = ", ".join(p.name for p in skipped())
            details = (
                f"; not checked because they are not connected: {unlinked}" if unlinked else ""
            )
            full, bound = (
                consistency.overfull(stamps),
                f"Config.owner_members_max={runtime.config.owner_members_max}",
            )
            if full_peers := ", ".join(p.name for p in peers_of(self._runtime) if p.node in full):
                details += f"; this node accepts no more members of {full_peers}: {bound}"
            if runtime.status.id in full:
                details += f"; others may accept no more members of this node: {bound} here"
            return f"not converged with {names} after {timeout} s{details}"

        peers = len(runtime.queries.peers())
        slowest_s = max(_ASK_AGAIN_S, _ASK_AGAIN_PER_PEER_S * peers)
        pause_s = min(max(_ASK_AGAIN_FIRST_S, _ASK_AGAIN_PER_DIGEST_S * peers**2), slowest_s)
        while True:
            left_s = until - monotonic()
            try:
                await wait_until(
                    runtime.bell,
                    lambda: not consistency.out_of_sync(stamps),
                    timeout_s=min(left_s, pause_s),
                )
                break
            except TimeoutError:
                if left_s <= pause_s:
                    raise TimeoutError(timeout_message()) from None
            consistency.request_digests(stamps)
            pause_s = min(2 * pause_s, _BACKOFF_MAX * slowest_s)
        return skipped()
