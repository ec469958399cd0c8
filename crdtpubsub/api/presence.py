"""Watching the members of a scope, and waiting until peers have replicated them."""

from __future__ import annotations

from math import inf
from sys import maxsize
from time import monotonic
from typing import Final

from crdtpubsub.api.types import Member, Peer, Views
from crdtpubsub.api.validation import (
    check_interval,
    check_prefix,
    check_timeout,
    check_token,
)
from crdtpubsub.api.waits import wait_until_seen
from crdtpubsub.api.watch import Watch, WatchReader
from crdtpubsub.concurrency.waits import next_signal, wait_until
from crdtpubsub.crdt.token import Token
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.replication.tokens import NO_LINK
from crdtpubsub.errors import ClosedError, ConfigError, NotSeenError, QueueFullError, shown
from crdtpubsub.names import NodeId, check_channel
from crdtpubsub.runtime import Runtime, WatchFeed
from crdtpubsub.runtime.watch_feeds import CHANGES_MAX, ROWS_MAX

__all__ = ["Presence"]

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

    def __init__(self, runtime: Runtime, scope: str, views: Views) -> None:
        """Read `scope` through `views`."""
        self._runtime = runtime
        self._scope = scope
        self._views = views

    def watch(
        self, channel: str | None = None, *, prefix: str | None = None, interval: float = 0.0
    ) -> Watch:
        """See `Node.watch`."""
        if prefix is not None:
            check_prefix(prefix)  # or a bad prefix would fail later, in the I/O thread
        if channel is not None:
            check_channel(channel)
            if prefix is not None:
                raise ConfigError("channel and prefix cannot be combined")
        check_interval(interval)
        feed = WatchFeed(self._scope, channel, prefix or "", ROWS_MAX if interval else CHANGES_MAX)
        return Watch(WatchReader(self._runtime, feed, interval))

    async def wait_for(
        self, channel: str, count: int = 1, *, timeout: float | None = None
    ) -> tuple[Member, ...]:
        """See `Node.wait_for`."""
        check_channel(channel)
        check_timeout(timeout)
        if type(count) is not int or count > maxsize:
            raise ConfigError(f"count must be a whole number of members, got {shown(count)}")
        members: tuple[Member, ...] = ()

        def enough() -> bool:
            nonlocal members
            if self._views.count(channel) < count:
                return False
            members = self._views.members(channel)
            return len(members) >= count  # a member may have left in between

        self._runtime.check()
        self._runtime.check_can_wait()
        expected = self._runtime.member_caches.expected
        with self._runtime.core.lock:
            bell = expected.begin(self._scope, channel)
        try:
            await wait_until(
                bell,
                enough,
                timeout_s=timeout,
                complaint=lambda: (
                    f"{channel!r} has {self._views.count(channel)} members "
                    f"after {timeout} s, not {shown(count)}{self._no_peers_hint()}"
                ),
            )
        finally:
            expected.end(self._scope, channel, bell)
        return members

    def _no_peers_hint(self) -> str:
        """Return a hint for a timeout error if this node has no peers, the most common cause."""
        if self._views.peers():
            return ""
        return "; no other node was met: run `crdtpubsub doctor` to find out why"

    def token(self) -> Token:
        """See `Node.token`."""
        self._runtime.check()
        with self._runtime.core.lock:
            token = self._runtime.core.engine.seen_tokens.token(self._scope)
        if token is None:
            raise QueueFullError("too many separate changes for a token: `await synced()` first")
        return token

    async def synced(self, token: Token | None = None, *, timeout: float | None = None) -> None:
        """See `Node.synced`."""
        check_timeout(timeout)
        if token is None:
            self._runtime.check()
            with self._runtime.core.lock:
                token = self._runtime.core.engine.seen_tokens.token(self._scope)
        if token is not None:
            check_token(token)
            await wait_until_seen(self._runtime, token, timeout_s=timeout)
            return
        if skipped := await self.converged(timeout=timeout):
            missing = {str(peer.node): (peer.name, NO_LINK) for peer in skipped}
            raise NotSeenError(missing=missing, waited_s=timeout)

    async def met(self, count: int = 1, *, timeout: float | None = None) -> tuple[Peer, ...]:
        """See `Node.met`."""
        check_timeout(timeout)
        if type(count) is not int or count < 0:
            raise ConfigError(f"count must be a whole number of nodes, got {shown(count)}")
        until = inf if timeout is None else monotonic() + timeout
        runtime = self._runtime
        runtime.check_can_wait()
        dialled_at: dict[str, float] = {}
        while True:
            now, awaited = monotonic(), runtime.awaited()
            linked = tuple(peer for peer in self._views.peers() if peer.linked)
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
                    f"not {shown(count)}"
                )
            pause_s = _POLL_S if dialling else until - now
            await next_signal(runtime.bell, _never, None if pause_s == inf else pause_s)
        if linked:
            left_s = None if timeout is None else max(until - monotonic(), 0.02)
            await self.converged(timeout=left_s)
        return tuple(peer for peer in self._views.peers() if peer.linked)

    async def converged(self, *, timeout: float | None = None) -> tuple[Peer, ...]:
        """See `Node.converged`."""
        check_timeout(timeout)
        runtime = self._runtime
        runtime.check()
        runtime.check_can_wait()
        engine = runtime.core.engine

        def ask(scope: str, since: int = 0) -> int:
            try:
                return runtime.write(ev.AskRows(scope, since))
            except ClosedError:  # the scope is closed; `unequal` raises for a closed node
                return 0

        stamps = {scope: ask(scope) for scope in engine.scopes()}

        def unequal() -> set[NodeId]:
            runtime.check()
            with runtime.core.lock:
                still_open = [scope for scope in stamps if scope in engine.scopes()]
                return set().union(*[engine.unequal(scope, stamps[scope]) for scope in still_open])

        def again() -> None:
            for scope, since in stamps.items():
                if scope in engine.scopes():
                    ask(scope, since)

        def skipped() -> tuple[Peer, ...]:
            with runtime.core.lock:
                scopes = {p.node: p.info.scopes for p in engine.peers() if p.up and not p.linked}
            shared = [
                node_id
                for node_id, opened in scopes.items()
                if not stamps.keys().isdisjoint(opened)
            ]
            return tuple(peer for peer in self._views.peers() if peer.node in shared)

        def overfull() -> set[NodeId]:
            bound = runtime.config.owner_members_max
            with runtime.core.lock:
                sets = [engine.set_of(scope) for scope in stamps if scope in engine.scopes()]
                return {
                    node_id
                    for member_set in sets
                    for node_id in member_set.owners()
                    if member_set.size(node_id) >= bound
                }

        def complaint() -> str:
            differing = unequal()
            names = ", ".join(p.name for p in self._views.peers() if p.node in differing)
            unlinked = ", ".join(p.name for p in skipped())
            details = f"; not connected, and so not asked: {unlinked}" if unlinked else ""
            full, bound = overfull(), f"Config.owner_members_max={runtime.config.owner_members_max}"
            if full_peers := ", ".join(p.name for p in self._views.peers() if p.node in full):
                details += f"; this node accepts no more members of {full_peers}: {bound}"
            if runtime.id in full:
                details += f"; others may accept no more members of this node: {bound} here"
            return f"not converged with {names} after {timeout} s{details}"

        until = inf if timeout is None else monotonic() + timeout
        peers = len(engine.peers())
        slowest_s = max(_ASK_AGAIN_S, _ASK_AGAIN_PER_PEER_S * peers)
        pause_s = min(max(_ASK_AGAIN_FIRST_S, _ASK_AGAIN_PER_DIGEST_S * peers**2), slowest_s)
        while True:
            left_s = until - monotonic()
            try:
                await wait_until(
                    runtime.bell, lambda: not unequal(), timeout_s=min(left_s, pause_s)
                )
                break
            except TimeoutError:
                if left_s <= pause_s:
                    raise TimeoutError(complaint()) from None
            again()
            pause_s = min(2 * pause_s, _BACKOFF_MAX * slowest_s)
        return skipped()


def _never() -> bool:
    """Return False, so that `next_signal` always waits."""
    return False
