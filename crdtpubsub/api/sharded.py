"""A scope opened with `sharded=True`: calls that need members of other nodes ask for them first."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, Literal

from crdtpubsub.api.client import Client
from crdtpubsub.api.memberships import pairs_of, parts
from crdtpubsub.api.scope import Scope
from crdtpubsub.api.types import Address, Member, Views
from crdtpubsub.api.validation import check_flag, check_seconds, check_timeout, check_token
from crdtpubsub.api.waits import wait_until_seen, wait_until_seen_here
from crdtpubsub.api.watch import Change, Snapshot, Watch
from crdtpubsub.concurrency.waits import give_way, wait_until
from crdtpubsub.crdt.intervals import Ranges, from_seqs
from crdtpubsub.crdt.token import Token
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.engine.sharding.groups import GroupLookup
from crdtpubsub.errors import ConfigError, QueueFullError, UnreachableError
from crdtpubsub.names import DECLARATION, NodeId, check_channel
from crdtpubsub.runtime import Message, Receipt, Runtime

if TYPE_CHECKING:
    from crdtpubsub.api.node import Node

__all__ = ["ShardedScope", "ShardedViews"]

_ANSWER_S: Final = 10.0
"""How long the owners of members that are to be removed have to answer."""

_ASK_AGAIN_S: Final = 0.5

_POLL_S: Final = 0.005
"""How often a publisher checks whether its wait for queue groups is over."""

_RENEW_S: Final = 20.0
"""Renewal interval for following a channel in use; each renewal lasts a minute."""


class ShardedViews(Views):
    """Reads of a sharded scope. Members of others are held in followed channels only."""

    def __init__(self, runtime: Runtime, scope: str) -> None:
        super().__init__(runtime, scope)
        self.listed = {}  # always empty: each read checks whether the channel is still followed

    def _check(self, channel: str) -> None:
        self._runtime.check()
        check_channel(channel)
        with self._runtime.core.lock:
            if self._runtime.core.engine.followed(self._scope, channel):
                return
        raise ConfigError(
            f"channel must be one that this node follows, since scope {self._scope!r} is sharded: "
            f"call `await scope.wait_for({channel!r}, 0)` or read `scope.watch({channel!r})` first"
        )

    def members(self, channel: str) -> tuple[Member, ...]:
        """See `Views.members`."""
        self._check(channel)
        known = self._cache.listed.get(channel)
        return super().members(channel) if known is None else known

    def members_with_down(self, channel: str) -> tuple[Member, ...]:
        """See `Views.members_with_down`."""
        self._check(channel)
        return super().members_with_down(channel)

    def count(self, channel: str) -> int:
        """See `Views.count`."""
        self._check(channel)
        return super().count(channel)

    def local_members(self, channel: str) -> tuple[Member, ...]:
        """Return the members that are clients of this node, sorted by id."""
        runtime = self._runtime
        runtime.check()
        check_channel(channel)
        with runtime.core.lock:
            listing = runtime.core.engine.set_of(self._scope).listing(runtime.id, channel)
        return tuple(self._to_members([(runtime.id, False, listing)]))


class ShardedScope(Scope):
    """See docs/guide/sharding.md for what differs from other scopes."""

    _views: ShardedViews

    def __init__(self, node: Node, name: str, views: ShardedViews) -> None:
        super().__init__(node, name, views)
        self._routes: Mapping[str, Route] = {}  # the engine's cache, which it invalidates

    # ---------------------------------------------------------------- following

    async def _follow(
        self, channel: str, timeout_s: float | None = None, enough: Callable[[], bool] | None = None
    ) -> None:
        """Follow `channel` for a minute, and wait until all owners have sent their members.

        A caller that needs only some owners passes its own condition as `enough`.

        Raises:
            TimeoutError: an owner did not answer.
        """
        check_channel(channel)
        runtime, scope = self._runtime, self._scope
        runtime.write(ev.FollowChannel(scope, channel))

        def followed() -> bool:
            runtime.check()
            if enough is not None:
                return enough()
            with runtime.core.lock:
                return bool(runtime.core.engine.followed(scope, channel))

        if not followed():
            runtime.check_can_wait()
            await wait_until(
                runtime.bell,
                followed,
                timeout_s=timeout_s,
                complaint=lambda: (
                    f"the members of {channel!r} are incomplete after {timeout_s} s: "
                    f"no answer from {self._names(self._unanswered(channel))}"
                ),
                again_s=_RENEW_S,
                again=lambda: runtime.write(ev.FollowChannel(scope, channel)),
            )

    def _unanswered(self, channel: str, also_down: Container[NodeId] = ()) -> set[NodeId]:
        """Return the alive owners, and those in `also_down`, whose members have not arrived."""
        with self._runtime.core.lock:
            engine = self._runtime.core.engine
            state = engine.sharded_state(self._scope)
            owners = () if state is None else state.unanswered(channel)
            return {owner for owner in owners if engine.listed(owner) or owner in also_down}

    def _names(self, owners: Iterable[NodeId]) -> str:
        return ", ".join(sorted(self._runtime.confirmations.requests.names_of(owners)))

    def _can_request(self, channel: str) -> bool:
        """Return whether all owners have answered, or all linked ones and a member is known."""
        core = self._runtime.core
        with core.lock:
            if core.engine.followed(self._scope, channel):
                return True
            state = core.engine.sharded_state(self._scope)
            assert state is not None
            awaited = filter(core.engine.listed, state.unanswered(channel))
            linked = any(map(core.engine.link_of, awaited))
            return not linked and bool(state.router.all_members(channel))

    # ---------------------------------------------------------------- queue groups

    def _may_miss_groups(self, channel: str) -> bool:
        """Return `Route.more_groups`, and keep following a channel that has queue groups."""
        route = self._routes.get(channel) if channel.__class__ is str else None
        if route is not None and not (route.groups or route.more_groups):
            return False  # nearly always
        runtime = self._runtime
        runtime.check()
        check_channel(channel)
        with runtime.core.lock as interrupted:
            if interrupted:  # a re-entrant call cannot wait
                return False
            self._routes = runtime.core.engine.routes(self._scope)  # new after reopening a scope
            route = runtime.core.engine.route(self._scope, channel)
            now, state = monotonic(), runtime.core.engine.sharded_state(self._scope)
            follow = (
                state is not None
                and not state.follows.fresh(channel, now)
                and (route.groups or state.groups.awaits_members(channel, now))
            )
        if follow:
            runtime.write(ev.FollowChannel(self._scope, channel))
        return route.more_groups

    def _ask_groups(self, question: Callable[[GroupLookup], bool]) -> bool:
        self._runtime.check()
        with self._runtime.core.lock:
            state = self._runtime.core.engine.sharded_state(self._scope)
            return state is not None and question(state.groups)

    def _misses_group(self, channel: str) -> bool:
        return self._ask_groups(lambda groups: groups.misses_group(channel))

    async def _find_groups(self, channel: str, confirm: float | None) -> None:
        """Wait for missing marks, and then for the members of the channel's queue groups."""
        runtime = self._runtime
        if runtime.cannot_wait() and not self._misses_group(channel):
            return
        runtime.check_can_wait()
        until = inf if confirm is None else monotonic() + confirm

        async def wait_while(question: Callable[[GroupLookup], bool]) -> None:
            with suppress(TimeoutError):  # do not wait for a peer that hangs
                await wait_until(
                    runtime.bell,
                    lambda: not self._ask_groups(question),
                    timeout_s=min(runtime.config.publish_wait_max_s, until - monotonic()),
                    again_s=_POLL_S,
                )

        await wait_while(lambda groups: groups.awaits_marks(monotonic()))
        if self._may_miss_groups(channel):
            await wait_while(lambda groups: groups.awaits_members(channel, monotonic()))

    # ---------------------------------------------------------------- members

    def local_members(self, channel: str) -> tuple[Member, ...]:
        """See `Node.local_members`."""
        return self._views.local_members(channel)

    def channels(self, prefix: str = "") -> tuple[str, ...]:
        """Raise: this node does not know the channels of others."""
        raise ConfigError(
            f"scope {self._scope!r} is sharded, and so has no list of all channels: use "
            f"local_channels({prefix!r}), or a node that has opened the scope without sharded=True"
        )

    def watch(
        self, channel: str | None = None, *, prefix: str | None = None, interval: float = 0.0
    ) -> Watch:
        """See `Node.watch`; the channel is followed meanwhile."""
        watch = super().watch(channel, prefix=prefix, interval=interval)
        if channel is None:
            raise ConfigError(
                f"channel must be given, since scope {self._scope!r} is sharded: this node does "
                "not know the channels of others"
            )
        return _ShardedWatch(watch, partial(self._follow, channel))

    async def wait_for(
        self, channel: str, count: int = 1, *, timeout: float | None = None
    ) -> tuple[Member, ...]:
        """See `Node.wait_for`; the channel is followed meanwhile, and for a minute more."""
        check_timeout(timeout)
        began_at = monotonic()
        await self._follow(channel, timeout)
        left_s = None if timeout is None else _seconds_left(began_at + timeout)
        return await super().wait_for(channel, count, timeout=left_s)

    async def join(
        self,
        channel: str,
        client: Client | Member | Address,
        *,
        meta: object = None,
        queue: str | None = None,
        visible: bool = True,
        wait: Literal["all"] | int | None = None,
        timeout: float | None = None,
    ) -> None:
        """See `Node.join`."""
        if isinstance(client, Member | Address):
            owner = client.node
            await self._follow(channel, timeout, lambda: owner not in self._unanswered(channel))
        await super().join(
            channel, client, meta=meta, queue=queue, visible=visible, wait=wait, timeout=timeout
        )

    async def leave(self, channel: str, member: Client | Member | Address) -> bool:
        """See `Node.leave`; the node of the member must answer."""
        if isinstance(member, Client):
            return await super().leave(channel, member)
        self._check_members([member])
        who = member.client if isinstance(member, Address) else member.id
        return bool(await self._remove(channel, {(member.node, who)}))

    async def leave_many(self, memberships: Iterable[tuple[str, Client | Member | Address]]) -> int:
        """See `Node.leave_many`; the nodes of the members must answer."""
        local: list[tuple[str, Client | Member | Address]] = []
        others: dict[str, set[tuple[NodeId, str]]] = {}
        row: Any  # `super` refuses items that are not pairs
        for row in pairs_of(memberships):
            match row:
                case (channel, Member(node=node, id=who) | Address(node=node, client=who)):
                    self._check_members([row[1]])
                    others.setdefault(check_channel(channel), set()).add((node, who))
                case _:
                    local.append(row)
        left = await super().leave_many(local)
        for channel, chosen in others.items():
            left += await self._remove(channel, chosen)
        return left

    async def del_channel(self, channel: str) -> int:
        """See `Node.del_channel`; the nodes of the members must answer."""
        return await self._remove(channel, None)

    async def _remove(self, channel: str, only: set[tuple[NodeId, str]] | None) -> int:
        """End these memberships, or all of that channel, and wait until their owners confirm.

        Raises:
            UnreachableError: an owner did not confirm.
        """
        runtime, scope = self._runtime, self._scope
        runtime.check_can_wait()
        silent = await self._follow_to_remove(channel, only)
        engine = runtime.core.engine
        here: list[tuple[NodeId, list[int]]] = []
        elsewhere: list[tuple[NodeId, Ranges]] = []
        asked = 0
        with runtime.core.lock:
            members = engine.set_of(scope)
            for owner, clients in members.by_owner(channel).items():
                chosen = [
                    seq for who, seq in clients.items() if only is None or (owner, who) in only
                ]
                if chosen and members.holds(owner):
                    here.append((owner, chosen))
                elif chosen:
                    elsewhere.append((owner, from_seqs(chosen)))
                    asked += len(chosen) - (DECLARATION in clients and only is None)
        ended = 0
        for number, part in enumerate(parts(here, runtime.config.transfer_births)):
            if number:
                await give_way()
            ended += runtime.write(ev.DeleteChannel(scope, channel, part))
        if elsewhere:
            silent.update(await self._ask_to_remove(elsewhere))
        if silent:
            raise UnreachableError(
                f"members of {channel!r} may still be there: no answer from {self._names(silent)}"
            )
        return ended + asked

    async def _follow_to_remove(
        self, channel: str, only: set[tuple[NodeId, str]] | None
    ) -> set[NodeId]:
        """Fetch the members that are to be removed; return the owners that did not answer."""
        check_channel(channel)
        needed = self._unanswered(channel) if only is None else {owner for owner, _ in only}

        def silent() -> set[NodeId]:
            return needed & self._unanswered(channel, also_down=needed)

        with suppress(TimeoutError):
            await self._follow(channel, _ANSWER_S, lambda: not silent())
        return silent()

    async def _ask_to_remove(self, seqs: list[tuple[NodeId, Ranges]]) -> list[NodeId]:
        """Ask owners to end these memberships; return the owners that did not confirm."""
        runtime, scope = self._runtime, self._scope
        event = ev.AskToRemove(scope, seqs)

        def left() -> list[NodeId]:
            runtime.check()
            with runtime.core.lock:
                return runtime.core.engine.not_removed(scope, seqs)

        runtime.write(event)
        with suppress(TimeoutError):
            await wait_until(
                runtime.bell,
                lambda: not left(),
                timeout_s=_ANSWER_S,
                again_s=_ASK_AGAIN_S,
                again=lambda: runtime.write(event),
            )
        return left()

    # ---------------------------------------------------------------- messages

    def client(self, id: str | None = None, *, replace: bool = False, **options: Any) -> Client:
        """See `Node.client`; clients of other nodes cannot be replaced."""
        check_flag("replace", replace)
        if replace:
            raise ConfigError(
                f"replace must be False, since scope {self._scope!r} is sharded: this node does "
                "not know the clients of others"
            )
        return super().client(id, **options)

    async def publish(
        self,
        channel: str,
        data: object,
        *,
        headers: Mapping[str, str] | None = None,
        exclude: Client | Member | None = None,
        confirm: float | None = None,
        after: Token | None = None,
        max_age_s: float | None = None,
    ) -> Receipt:
        """See `Node.publish`."""
        if confirm is not None:
            check_seconds("confirm", confirm)
        if after is not None and confirm is None:
            check_token(after)
            await wait_until_seen_here(self._runtime, after, None)
            await wait_until_seen(self._runtime, after, timeout_s=None, linked_only=True)
            after = None
        if self._may_miss_groups(channel):
            await self._find_groups(channel, confirm)
        return await super().publish(
            channel,
            data,
            headers=headers,
            exclude=exclude,
            confirm=confirm,
            after=after,
            max_age_s=max_age_s,
        )

    def publish_nowait(
        self,
        channel: str,
        data: object,
        *,
        headers: Mapping[str, str] | None = None,
        exclude: Client | Member | None = None,
    ) -> int:
        """See `Node.publish_nowait`."""
        if self._may_miss_groups(channel) and self._misses_group(channel):
            raise QueueFullError(
                f"nothing was sent: this node has just asked who is in the queue groups of "
                f"{channel!r}; try again, or use publish(), which waits"
            )
        return super().publish_nowait(channel, data, headers=headers, exclude=exclude)

    async def request(
        self,
        to: str | Member | Address,
        data: object,
        *,
        timeout: float,
        headers: Mapping[str, str] | None = None,
        exclude: Client | Member | None = None,
    ) -> Message:
        """See `Node.request`; the members of a channel are asked for first."""
        check_seconds("timeout", timeout)
        began_at = monotonic()
        if isinstance(to, str):
            await self._follow(to, timeout, partial(self._can_request, to))
        left_s = _seconds_left(began_at + timeout)
        return await super().request(to, data, timeout=left_s, headers=headers, exclude=exclude)

    # ---------------------------------------------------------------- consistency

    def token(self) -> Token:
        """See `Node.token`."""
        token = super().token()
        self._runtime.write(ev.Flush(self._scope))  # send the changes ahead of the token
        return token


def _seconds_left(until: float) -> float:
    """Return the remaining seconds, rounded because error messages show them."""
    return round(max(until - monotonic(), 0.001), 3)


class _ShardedWatch(Watch):
    """A watch that follows its channel before taking the first snapshot."""

    def __init__(self, watch: Watch, follow: Callable[[], Awaitable[None]]) -> None:
        super().__init__(watch._reader)  # noqa: SLF001
        self._follow = follow

    async def __anext__(self) -> Snapshot | Change:
        if not self._reader.feed.registered and not self._reader.ended:
            await self._follow()
        return await super().__anext__()
