"""The state that all WebSockets of one `Channels`, the ASGI application for browsers, share.

Browsers join *topics* and send named *events* to them. A *room* holds the browsers of one event
loop that are in one topic. The application may pass a scope in place of a node. Both have the
attribute `.node`, which is the node itself.
"""

import asyncio
from dataclasses import dataclass, field

from crdtpubsub import CrdtPubSubError, Node, Scope
from crdtpubsub._api.for_integrations import (
    Reach,
    causes_of_isolation,
    finds_peers,
    learn_members,
    log_fields,
    possible_owners,
)
from crdtpubsub.asgi.limits import Limits
from crdtpubsub.asgi.monitor import SocketMonitor
from crdtpubsub.asgi.removals import REMOVALS
from crdtpubsub.asgi.rooms import Rooms
from crdtpubsub.asgi.tasks import Tasks, log
from crdtpubsub.asgi.types import Authorize, Handler, OnLeave


@dataclass(slots=True, eq=False)
class BrowserService:
    """The settings and functions of an application, and the rooms on each event loop."""

    authorize: Authorize  # admits a user to a topic
    prefix: str  # a topic's channel is this prefix plus the topic
    # Each event that browsers may publish -> the message headers that name it; None for "message".
    relay: dict[str, dict[str, str] | None]
    latest: frozenset[str]  # events that replace a queued one of the same name and topic
    on_leave: OnLeave | None
    grace_s: float  # browsers list a user for this long after the user has left a topic
    limits: Limits
    given: Node | Scope | None  # the argument `node`; None: use the shared node
    handlers: dict[str, Handler] = field(default_factory=dict)
    tasks: Tasks = field(default_factory=Tasks)
    has_served: bool = False  # a browser has connected, so callers skip `warn_if_alone`
    _reach: Reach = field(default_factory=Reach, init=False)  # decides when to warn
    _met_node: Node | Scope | None = field(default=None, init=False)  # `node()` has waited for it
    _rooms: dict[asyncio.AbstractEventLoop, Rooms] = field(default_factory=dict, init=False)

    @property
    def is_draining(self) -> bool:
        """Whether the node refuses joins because the worker is shutting down."""
        return self._met_node is not None and self._met_node.node.draining

    @property
    def node_name(self) -> str | None:
        """The name of the node for log records, or None before the shared node's first use."""
        node = self.given or self._met_node
        return None if node is None else node.node.name

    async def started(self) -> Node | Scope:
        """Return the node, and start the shared one at the first call."""
        return await Node.shared(wait_for_peers=False) if self.given is None else self.given

    async def node(self) -> Node | Scope:
        """Return the node once it knows the members of the others."""
        node = await self.started()
        if node is not self._met_node:
            # Without this wait, a new worker would report that nobody is online.
            await learn_members(node)
            self._met_node = node
        return node

    async def monitor(self) -> SocketMonitor:
        """Return the object that counts and logs what happens on a new WebSocket."""
        try:
            return SocketMonitor(await self.started())
        except CrdtPubSubError:  # each join logs this error, and reports it to the browser
            return SocketMonitor(None)

    async def warn_if_alone(self, node: Node | Scope, call: str) -> None:
        """Warn if a process without browsers, such as a script, finds no other node.

        `call` describes what the process has sent, for the text of the warning.
        """
        # A hidden peer that serves browsers also counts. Each process with browsers is a member of
        # the channel `REMOVALS`, and `possible_owners` includes the hidden ones.
        reached = await finds_peers(node) or possible_owners(node, REMOVALS)
        if self._reach.update(reached=reached):  # true once each time this process becomes alone
            log.warning(
                "%s: %s reached nobody: this process serves no browsers, and has found no other "
                "node. This is expected only if no browser has connected yet. %s",
                node.node.name,
                call,
                causes_of_isolation(node),
                extra=log_fields("reached_nobody", node.node.name),
            )

    async def rooms(self) -> Rooms:
        """Return the rooms of this event loop."""
        node = await self.node()
        loop = asyncio.get_running_loop()
        rooms = self._rooms.get(loop)
        if rooms is None:

            def ended(rooms: Rooms) -> None:  # called when no browser is left, or after a failure
                if self._rooms.get(loop) is rooms:
                    del self._rooms[loop]

            rooms = self._rooms[loop] = Rooms(node, self.prefix, self.grace_s, self.tasks, ended)
        return rooms
