"""Real nodes behind proxies, and the comparison of all that they show with the model."""

import asyncio
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from crdtpubsub import (
    ClosedError,
    Codec,
    Config,
    ConfigError,
    Exit,
    Member,
    Message,
    PeerLeft,
    Snapshot,
    Token,
)
from crdtpubsub.cli.demo.proxy import Proxy, ProxyNetwork
from tests.stateful.model import Client, Ended, Listing, Model, Place, Sent
from tests.support.adapters import create_node
from tests.support.internals import runtime_of
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port

NODES: Final = range(3)
CHANNELS: Final = ("a.1", "a.2", "b.1", "a.*")
"""The last one is an ordinary name, although a pattern has the same text."""

CONFIG: Final = Config(
    suspicion_mult=100,
    forget_after_s=1e6,
    publish_wait_max_s=WAIT_S,
    hello_interval_s=0.05,
    redial_interval_s=0.1,
)
"""Nodes reconnect quickly, and do not give each other up on a busy machine."""


@dataclass
class Reader:
    """The real client of a client of the model."""

    client: Any
    gaps: list[None]
    subscription: Any = None

    async def read(self) -> list[Message | Exit]:
        """Return what is queued, without waiting."""
        items: list[Message | Exit] = []
        source = self.subscription or self.client
        exits = self.subscription.exits if self.subscription else []
        known = len(exits)
        with suppress(TimeoutError, ClosedError):  # only a gap, or a subscription's exits
            while self.client.pending or (self.client.dropped and not self.gaps):
                if self.client.pending > 1:
                    items += await source.get_many(timeout=0)
                elif self.client.pending and not self.subscription:
                    items.append(await anext(self.client))
                else:
                    items.append(await source.get(timeout=0))
        return items + exits[known:]


@dataclass
class Mirror:
    """The members that the items of a `watch` add up to."""

    place: Place
    channels: list[str]
    watch: Any
    members: Listing | None = None


@dataclass
class Cluster:
    model: Model = field(default_factory=Model)
    nodes: dict[int, Any] = field(default_factory=dict)
    scopes: dict[Place, Any] = field(default_factory=dict)
    readers: dict[Client, Reader] = field(default_factory=dict)
    mirrors: list[Mirror] = field(default_factory=list)
    followed: set[tuple[Place, str]] = field(default_factory=set)
    unsynced: dict[Place, None] = field(default_factory=dict)
    """The scopes with changes that other nodes may not know yet."""
    cut_off: int | None = None
    _name: str = field(default_factory=secrets.token_hex)  # no other run takes up its saved jobs
    _network: ProxyNetwork = field(default_factory=ProxyNetwork)
    _proxies: dict[int, Proxy] = field(default_factory=dict)
    _numbers: dict[str, int] = field(default_factory=dict)

    # ---------------------------------------------------------------- nodes, scopes and links

    async def start(self, number: int, *, blocking: bool, codec: bool) -> None:
        """Start a node, at the address of its predecessor. Do not wait for the others."""
        if number not in self._proxies:
            self._proxies[number] = await self._network.add(str(number))
        proxy = self._proxies[number]
        proxy.target_port = free_port()
        node = self.nodes[number] = create_node(
            "blocking" if blocking else "asyncio",
            f"tcp://127.0.0.1:{proxy.target_port}",
            advertise=proxy.endpoint,
            insecure=True,  # the proxies read the node ids
            seeds=[other.endpoint for other in self._proxies.values() if other is not proxy],
            name=f"n{number}",
            cluster=self._name,
            config=CONFIG,
            codec=Codec.standard() if codec else None,
        )
        self._network.knows(node.id, str(number))
        self._numbers[node.id], self.model.node_ids[number] = number, node.id
        await node.start()
        self.scopes[Place(number, "default")] = node
        self.model.sharded[Place(number, "default")] = False

    async def end(self, number: int, how: str) -> None:
        """End a node, and wait until the others have reported it."""
        node = self.nodes[number]
        events = [other.events() for other in self.nodes.values() if other is not node]
        if how == "stop":
            node.stop()
        await (node.drain(timeout=WAIT_S) if how == "drain" else node.close())
        for notices in events:
            async with asyncio.timeout(WAIT_S):
                while not (
                    isinstance(one := await anext(notices), PeerLeft) and one.node == node.id
                ):
                    pass
            notices.close()
        self.model.close_node(number)
        self._forget_closed_scopes()

    def open_scope(self, place: Place, *, sharded: bool) -> None:
        node = self.nodes[place.node]
        self.scopes[place] = node.scope(place.scope, sharded=sharded)
        if self.model.partitioned:  # a first join would wait for peers that `CONFIG` never hides
            runtime_of(getattr(node, "blocking", node)).readiness.trust([place.scope])
        self.model.sharded[place] = sharded

    async def close_scope(self, place: Place) -> None:
        await self.scopes[place].close()
        self.model.close_scope(place)
        self._forget_closed_scopes()

    def _forget_closed_scopes(self) -> None:
        is_open = self.model.sharded.__contains__
        for mirror in self.mirrors:
            if not is_open(mirror.place):
                mirror.watch.close()
        self.mirrors = [mirror for mirror in self.mirrors if is_open(mirror.place)]
        self.scopes = {place: scope for place, scope in self.scopes.items() if is_open(place)}
        self.followed = {(place, channel) for place, channel in self.followed if is_open(place)}

    async def cut(self, number: int) -> None:
        """Break the links of a node, until the next `sync`."""
        self.cut_off, self.model.partitioned = number, True
        await self._network.cut([str(number)], [str(other) for other in NODES if other != number])

    async def meet(self) -> None:
        """Wait until all nodes are connected and have compared their members."""

        async def meet(node: Any) -> None:
            while True:  # a node may notice a broken link only after `met` has begun
                await node.met(len(NODES) - 1, timeout=WAIT_S)
                if not await node.converged(timeout=WAIT_S):
                    return

        for node in self.nodes.values():
            await meet(node)

    async def close(self) -> None:
        self._network.heal()
        await asyncio.gather(*[node.close() for node in self.nodes.values()])
        await self._network.close()

    # ---------------------------------------------------------------- waiting

    async def sync(self, how: str = "synced") -> None:
        """Wait until all nodes know all changes, in one of the ways that the API offers."""
        if self.cut_off is not None:
            self.cut_off = None
            self._network.heal()
            await self.meet()
        for place in self.unsynced:
            others = [s for at, s in self.scopes.items() if at.scope == place.scope and at != place]
            if (scope := self.scopes.get(place)) is None:
                for other in others:
                    await other.converged(timeout=WAIT_S)
            elif how == "converged":
                assert await scope.converged(timeout=WAIT_S) == ()
            elif how == "token" and others:
                await others[0].synced(Token.parse(str(scope.token())), timeout=WAIT_S)
            else:
                await scope.synced(timeout=WAIT_S)
        self.unsynced.clear()

    async def send_markers(self, number: int) -> None:
        """Wait for what a node has published: its messages reach each node in order."""
        for node in self.nodes.values():
            async with node.client("marker") as marker:
                await self.nodes[number].send(marker.address, None)
                await marker.get(timeout=WAIT_S)

    # ---------------------------------------------------------------- comparing

    def sent(self, message: Message) -> Sent:
        sender = self._numbers[message.sender]
        return Sent(message.data, message.channel, sender, tuple(message.headers.items()))

    def listing(self, *members: Member) -> Listing:
        found = {(m.channel, self._numbers[m.node], m.id): (m.meta, m.group) for m in members}
        assert len(found) == len(members), members
        return found

    async def check(self) -> None:
        """Compare all queues, lists and watches with the model. Wait only for jobs and watches."""
        await self._check_clients()
        refs: dict[tuple[str, Member], str] = {}
        for place in self.scopes:
            for member in self.check_lists(place):
                assert refs.setdefault((place.scope, member), member.ref) == member.ref
        for mirror in self.mirrors:
            await self._check_mirror(mirror)

    async def read(self, client: Client) -> list[Message | Exit]:
        """Return what is queued for a client, except for `Model.jobs`. Finish all jobs."""
        items = await self.readers[client].read()
        messages = [item for item in items if isinstance(item, Message)]
        for message in messages:
            message.ack()
        jobs = [x for x in messages if self.model.take_job(client, self.sent(x))]
        return [item for item in items if item not in jobs]

    async def _check_clients(self) -> None:
        read: dict[Client, list[Message | Exit]] = {client: [] for client in self.readers}

        async def read_all() -> bool:
            for client, items in read.items():
                items.extend(await self.read(client))
            return not self.model.due_jobs()

        try:
            await until(read_all)
        except AssertionError:
            raise AssertionError(f"no worker has got {self.model.due_jobs()}") from None
        received = {}
        for client, reader in self.readers.items():
            items = read[client]
            exits = [Ended(x.channel, x.reason, x.replaced) for x in items if isinstance(x, Exit)]
            received[client] = [self.sent(m) for m in items if isinstance(m, Message)], exits
            if reader.subscription and client.exits and not client.names:
                client.close()  # a subscription ends with its last membership
        self.model.check_queues(received)
        for client, reader in self.readers.items():
            real = reader.client
            assert (real.closed, real.dropped) == (client.closed, client.dropped), client
            assert real.channels == client.names, client
            assert reader.gaps or not client.dropped or client.closed, client
            for channel, membership in client.channels.items():
                assert real.meta(channel) == membership.meta, client
        self.model.clients = [client for client in self.model.clients if not client.closed]
        self.readers = {client: self.readers[client] for client in self.model.clients}

    def check_lists(self, place: Place) -> list[Member]:
        """Compare what one scope lists with the model, and return its members."""
        scope, sharded = self.scopes[place], self.model.sharded[place]
        expected, found = self.model.members(place.scope), []
        assert scope.local_channels() == self.model.channels(place.scope, place.node), place
        if not sharded:
            listed, right_channels = scope.channels(), self.model.channels(place.scope)
            assert listed == right_channels, (place, listed, right_channels, self.model.kept)
        for channel in CHANNELS:
            right = {key: value for key, value in expected.items() if key[0] == channel}
            own = {key: value for key, value in right.items() if key[1] == place.node}
            assert self.listing(*scope.local_members(channel)) == own, place
            try:
                members = scope.members(channel)
            except ConfigError:  # a list is complete, or refused
                assert sharded and (place, channel) not in self.followed, (place, channel)  # noqa: PT018
                continue
            assert self.listing(*members) == right, place
            assert scope.count(channel) == len(right), place
            found += members
        assert {member.node for member in found} <= {node.id for node in self.nodes.values()}, place
        return found

    async def _check_mirror(self, mirror: Mirror) -> None:
        members = self.model.members(mirror.place.scope)
        right = {key: value for key, value in members.items() if key[0] in mirror.channels}
        while mirror.members != right:
            try:
                item = await asyncio.wait_for(anext(mirror.watch), WAIT_S)
            except TimeoutError:
                raise AssertionError(f"{mirror} does not show {right}") from None
            if mirror.members is None:
                assert isinstance(item, Snapshot)
                mirror.members = self.listing(*item.members)
                continue
            for member in item.left:
                del mirror.members[member.channel, self._numbers[member.node], member.id]
            assert mirror.members.keys().isdisjoint(self.listing(*item.joined)), item
            assert mirror.members.keys() >= self.listing(*item.updated).keys(), item
            mirror.members |= self.listing(*item.joined, *item.updated)
