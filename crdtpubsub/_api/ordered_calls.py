"""Keeps the order of the calls that wait for members.

A new node, or a node in a sharded scope, may have to learn members before it can send. A later call
must not overtake one that waits for them:

    task 1   publish("work", a, key=k)   waits for the members
    task 2   publish("work", b, key=k)   waits for task 1, even if the members have just arrived

The rule: the calls of one event loop to one destination resume in call order, unless the wait for
the earlier ones times out. Blocking calls, such as those of a `SyncNode`, have no order. A
*destination* is a channel together with the key, or with the node of the addressed client, if any.

Each kind of call has one method, which waits until this node knows enough:

    for_key                 all members of the channel, since they decide who owns the key
    for_confirmed_message   the members and queue groups of the channel
    for_request             one member that can be asked

A call to one client only waits until that client's node (`message.owner`) is reachable. The exact
rules, such as `KEY`, are in `_protocol/waits/members.py`. The usual call needs no wait, which the
`..._may_wait` methods detect without the lock.
"""

from collections import deque
from collections.abc import Hashable
from contextlib import suppress
from functools import partial
from typing import Final

from crdtpubsub._api.suspending import seconds_left, wait_for_nodes
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.waits.members import CLIENT, KEY, RECEIPT, REQUEST, MemberWait, Rule
from crdtpubsub._runtime.operations.sharding import Shard
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.conditions import loop_here, wait_until
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import QueueFullError, WouldBlockError
from crdtpubsub.names import NodeId

KEY_WAIT_MAX_S: Final = 10.0
"""The limit for a call with a key that has no timeout of its own."""


class OrderedCalls:
    """The waiting calls of one scope. Those of one event loop and destination keep their order."""

    def __init__(self, runtime: Runtime, scope: str) -> None:
        self.shard: Shard | None = None  # set if the scope is sharded
        self.waiting: dict[tuple[object, Hashable], deque[Bell]] = {}
        """The waiting calls, by event loop and destination. Only that loop changes its entry.
        Each call is represented by the `Bell` that wakes it."""
        self._runtime = runtime
        self._scope = scope
        self._new_wait = partial(MemberWait, runtime.dispatcher, scope=scope)

    @property
    def keys_need_no_wait(self) -> bool:
        """Whether a call with a key may skip `for_key`: no sharding, and no call waits."""
        return self.shard is None and not self.waiting

    async def _in_turn(
        self, destination: Hashable, wait: MemberWait, turn_s: float, timeout_s: float
    ) -> list[str]:
        """Wait for the earlier calls to `destination`, and then for the nodes that `wait` needs.

        Return the names of the nodes that have not answered within `timeout_s`. The caller must
        send before it suspends again, or the next call could overtake it. A call that is not the
        first after `turn_s` stops waiting for the earlier ones, so that its own timeout holds.
        """
        runtime = self._runtime
        # `check_once` returns the nodes that the call would have to wait for.
        if not self.waiting and not runtime.check_once(wait):
            return []
        turn = Bell()  # rings when this call has become the first
        until = monotonic() + timeout_s
        loop = loop_here()  # None in a blocking call
        # A blocking call has no order, so it gets a queue of its own.
        place = (turn if loop is None else loop, destination)
        calls = self.waiting.setdefault(place, deque())
        try:
            calls.append(turn)
            if calls[0] is not turn:
                runtime.status.check_can_wait()
                with suppress(TimeoutError):
                    await wait_until(turn, lambda: calls[0] is turn, timeout_s=turn_s)
            return await wait_for_nodes(runtime, wait, max(until - monotonic(), 0.0))
        finally:
            with suppress(ValueError):  # interrupted before `append`
                calls.remove(turn)
            if calls:
                calls[0].ring()
            else:
                del self.waiting[place]

    def key_or_request_may_wait(self, message: Outgoing) -> bool:
        """Return False, without the lock, if a request or a call with a key need not wait."""
        # In a sharded scope, choosing a member of the channel needs its member list.
        needs_list = self.shard is not None and message.owner is None
        return self.confirmed_message_may_wait(message) or needs_list

    def confirmed_message_may_wait(self, message: Outgoing) -> bool:
        """Return False, without the lock, if a confirmed message need not wait: nearly always."""
        # `is_learning` is true while the members of some node may be unknown.
        if self.waiting or self._runtime.is_learning(self._scope):
            return True
        if self.shard is None or message.owner is not None:
            return False
        # This starts to fetch the channel's queue groups, and returns whether some may be unknown.
        return self.shard.follow_unknown_groups(message.channel)

    def names_of_missing(self) -> list[str]:
        """Return the names of the nodes whose members a call would leave out."""
        if not self._runtime.is_learning(self._scope):
            return []
        return self._runtime.lookups.names_of_missing(self._scope)

    def check_key(self, message: Outgoing) -> None:
        """Raise `QueueFullError` if a call with this key would have to wait."""
        channel = message.channel
        if not self.key_or_request_may_wait(message):
            return
        blocking = self._runtime.check_once(self._new_wait(KEY, channel=channel))
        if blocking:
            names = self._runtime.lookups.names_of(blocking)
            raise QueueFullError(f"{_describe(channel, names)}: try again, or use publish()")
        # `loop_here` raises if this is no blocking call, and the thread runs no event loop either.
        # Such a caller has no earlier calls in `waiting`.
        with suppress(WouldBlockError):
            if self.waiting and (loop_here(), (channel, message.key)) in self.waiting:
                raise QueueFullError(
                    f"an earlier call with this key waits for the members of {channel!r}; nothing "
                    "was sent: try again, or use publish()"
                )

    async def for_key(self, message: Outgoing, timeout_s: float, rule: Rule = KEY) -> float:
        """Wait for the members, and for earlier calls with this key; return the seconds left.

        Raises:
            TimeoutError: a node that may have members has not answered.
        """
        if not self.key_or_request_may_wait(message):
            return timeout_s
        channel = message.channel
        until = monotonic() + timeout_s
        wait = self._new_wait(rule, channel=channel)
        destination = (channel, message.key)
        names = await self._in_turn(destination, wait, turn_s=timeout_s, timeout_s=timeout_s)
        if names:
            # A signal handler may not have waited at all. It gets `WouldBlockError` instead.
            self._runtime.status.check_can_wait()
            raise TimeoutError(f"after {timeout_s:g} s, {_describe(channel, names)}")
        return seconds_left(until)

    async def for_confirmed_message(self, message: Outgoing, timeout_s: float) -> list[str]:
        """Wait for the receivers of a confirmed message; return the nodes that stay unknown."""
        channel = message.channel
        owner = message.owner
        wait = self._new_wait(CLIENT if owner else RECEIPT, channel=channel, owner=owner)
        await self._in_turn((channel, owner), wait, turn_s=timeout_s, timeout_s=timeout_s)
        return self._runtime.lookups.names_of(wait.unknown.awaited_or_overdue)

    async def for_request(
        self, message: Outgoing, skip: set[tuple[str, NodeId]], timeout_s: float
    ) -> None:
        """Wait until the recipient of a request is known, or none can be.

        Raises:
            TimeoutError: a node that may have the recipient has not answered.
        """
        channel = message.channel
        owner = message.owner
        rule = CLIENT if owner else REQUEST
        wait = self._new_wait(rule, channel=channel, owner=owner, excluded=skip)
        # Once one member is known, the call waits until `spreads_until` for more, or that member
        # would get all requests. But the request needs time for its reply. So it spends at most a
        # quarter of its timeout on that, and at most half behind earlier calls.
        wait.spreads_until = monotonic() + timeout_s / 4
        turn_s = timeout_s / 2
        names = await self._in_turn((channel, owner), wait, turn_s=turn_s, timeout_s=timeout_s)
        # A caller that cannot wait, such as a signal handler inside another call, has not timed
        # out. It gets a `WouldBlockError` when it tries to send the request.
        if names and not self._runtime.status.cannot_wait():
            raise TimeoutError(
                f"no answer within {timeout_s:g} s from {', '.join(names[:8])}, whose members "
                "are not known yet; nothing was sent"
            )


def _describe(channel: str, names: list[str]) -> str:
    return (
        f"the members of {channel!r} are not known yet (no answer from {', '.join(names[:8])}); "
        "nothing was sent"
    )
