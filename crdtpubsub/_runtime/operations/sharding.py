"""Learns the queue groups of a channel in a sharded scope, for a call that publishes to it.

In a sharded scope, a node knows the members on other nodes only for the channels that it *follows*.
A broadcast does not need them, but a job does: the publisher chooses one member of each queue
group. So publishing to a channel with queue groups follows that channel, or renews the follow,
which would otherwise expire.
"""

from collections.abc import Mapping

from crdtpubsub._protocol.engine.messaging.routes import Route
from crdtpubsub._runtime.core import Core
from crdtpubsub._util.system import monotonic
from crdtpubsub.names import check_channel


class Shard:
    """The operations on one sharded scope. Each raises `ClosedError` if it is closed."""

    def __init__(self, core: Core, scope: str) -> None:
        self._core = core
        self._scope = scope
        self._routes: Mapping[str, Route] = {}  # the engine's route cache, read without the lock

    def follow_unknown_groups(self, channel: str) -> bool:
        """Follow `channel` if it has queue groups; return whether a peer may have unknown ones."""
        # `check_channel` has not run yet, so `channel` may be of any type, even an unhashable one.
        cached = self._routes.get(channel) if channel.__class__ is str else None
        if cached is not None and not (cached.groups or cached.hidden or cached.unrouted):
            return False  # the usual case: the channel is known to have no queue groups
        self._core.status.check()
        check_channel(channel)
        with self._core.lock as reentrant:
            if reentrant:  # a signal handler inside another call cannot wait for the groups
                return False
            router = self._core.engine.router(self._scope)
            self._routes = router.routes  # a scope that was opened again has a new cache
            route = router.route(channel)
            must_follow = self._must_follow(channel, route)
        if must_follow:
            self._core.write(lambda writer: writer.follow(self._scope, channel), lambda: None)
        return bool(route.unrouted)

    def _must_follow(self, channel: str, route: Route) -> bool:
        """Requires the lock."""
        # The state is None if the scope was opened again without sharding.
        state = self._core.engine.sharded_state(self._scope)
        if state is None or state.follows.was_extended_lately(channel, monotonic()):
            return False
        return bool(route.groups or route.hidden or state.has_groups(channel))

    def awaits_group_members(self, channel: str) -> bool:
        """Return whether a linked peer with a queue group has yet to send its members.

        `publish_nowait` refuses a message in that case. If the channel has queue groups, this call
        also follows it, which asks the nodes with members in it for their lists. Once all have
        answered, `check_complete` stays True for this follow. So a node that gets a queue group
        later causes no refusal.
        """
        if not self.follow_unknown_groups(channel):
            return False
        with self._core.lock:
            state = self._core.engine.sharded_state(self._scope)
            if state is None or state.lists.check_complete(channel):
                return False
            unanswered = set(state.group_owners(channel)) - state.follows.answered(channel)
            return any(map(self._core.engine.link_of, unanswered))
