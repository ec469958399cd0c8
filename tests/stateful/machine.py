"""Every operation of the public API as a rule, applied to real nodes and to the model.

A step ends in one of the API's ways to wait, and everything is then compared with the model. Or it
does not wait: the same node then goes on changing its members, perhaps while its links are cut.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial, wraps
from itertools import count
from typing import Any, Final

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from crdtpubsub import (
    Address,
    ClosedError,
    ConfigError,
    DrainError,
    Member,
    NoMembersError,
    Outcome,
    QueueFullError,
    Receipt,
    RemoteError,
    Token,
    UnreachableError,
)
from crdtpubsub.coordination import owner
from tests.stateful.cluster import CHANNELS, NODES, Cluster, Mirror, Reader
from tests.stateful.model import Audience, Client, Place, Sent
from tests.support.nodes import WAIT_S, until

KINDS: Final = ("full", "sharded", "mixed")
KEYS: Final = (0, "", "order-17", b"\xff", 23)
REPLACING: Final = "eve"
"""The client id that is always opened with `replace=True`, as the guide demands."""

RULES: Final[list[str]] = []


class NotApplicableError(Exception):
    """A rule was drawn with arguments for which it has nothing to do. It does not count."""


def one_of(choices: Callable[[Machine], Sequence[Any]]) -> st.SearchStrategy[Any]:
    """Draw one of the things that exist at this step."""
    return (
        st.runner()
        .map(choices)
        .flatmap(lambda found: st.sampled_from(range(len(found))).map(found.__getitem__))
    )


def among(*values: Any) -> st.SearchStrategy[Any]:
    return st.sampled_from(values)


flags: Final = st.booleans()
rarely: Final = among(False, False, False, True)
nodes: Final = among(*NODES)
places: Final = one_of(lambda machine: machine.open_places())
clients: Final = one_of(lambda machine: machine.open_clients())
excludes: Final = one_of(lambda machine: [None, None, *machine.model.clients])
channels: Final = among("a.1", "a.1", *CHANNELS)
plain_channels: Final = st.lists(among(*CHANNELS[:3]), max_size=2, unique=True)
patterns: Final = among((), (), ("a.*",), ("*.1",), ("b*",), ("a.*", "*.1"))
ids: Final = among("ann", "bob", "cid", REPLACING, REPLACING)
metas: Final = among(None, None, {"a": 1}, {"a": 2}, {"b": 3})
groups: Final = among(None, None, None, "g", "g", "h")
headers: Final = among(None, None, {"trace": "7"})
keys: Final = among(*KEYS)
ages: Final = among(None, None, 3600)
limits: Final = among(None, None, None, 2)
overflows: Final = among("drop_oldest", "drop_newest", "close")
handles: Final = among("client", "member", "address")
waits: Final = among("synced", "token", "converged", None, None)


def step(**arguments: st.SearchStrategy[Any]) -> Callable[[Callable[..., Awaitable[None]]], Any]:
    """Make a rule of a coroutine. It gets the argument `then`: how to wait afterwards, or None."""

    def decorate(act: Callable[..., Awaitable[None]]) -> Any:
        async def perform(self: Machine, then: str | None, drawn: dict[str, Any]) -> None:
            with suppress(NotApplicableError):
                await act(self, **drawn)
                self.reached[act.__name__] += 1
            if then is not None:
                await self.settle(then)

        @wraps(act)
        def run(self: Machine, then: str | None, **drawn: Any) -> None:
            self.run(perform(self, then, drawn))

        RULES.append(act.__name__)
        needs_client = any(strategy is clients for strategy in arguments.values())
        allowed = precondition(lambda self: not needs_client or self.open_clients())
        return allowed(rule(then=waits, **arguments)(run))

    return decorate


def raises_if(condition: object, error: type[Exception]) -> AbstractContextManager[Any]:
    return pytest.raises(error) if condition else nullcontext()


def group_for(client: Client, group: str | None) -> str | None:
    """Keep a client out of queue groups if the documentation leaves open what it would get."""
    return None if client.patterns or client.max_pending is not None else group


class Machine(RuleBasedStateMachine):
    """Three nodes. Each has its default scope, and the scope `games`, which is of this `kind`."""

    def __init__(self, kind: str, reached: Counter[str]) -> None:
        super().__init__()
        self.kind = kind
        self.reached = reached
        self.runner = asyncio.Runner()
        self.cluster = Cluster()
        self.model = self.cluster.model
        self.serial = count()
        self.in_order = False

    def run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self.in_order = False
        self.runner.run(coroutine)
        self.in_order = True

    @initialize(
        blocking=st.tuples(flags, flags, flags),
        rooms=st.tuples(plain_channels, plain_channels, plain_channels),
        pattern=patterns,
        kept=plain_channels,
        follow=flags,
    )
    def start(
        self, *, blocking: Any, rooms: Any, pattern: Any, kept: list[str], follow: bool
    ) -> None:
        """Begin with some members, so that the first steps have something to act on."""

        async def start() -> None:
            for node in NODES:
                await self.cluster.start(node, blocking=blocking[node], codec=node == 2)
                self._open_games(node, prefer_sharded=node != 1)
            await self.cluster.meet()
            for node in NODES:
                place = Place(node, "games")
                for channel in CHANNELS if follow else ():
                    await self._wait_for(place, channel)
                await self._subscribe(place, "ann", rooms[node], pattern if node == 0 else ())
                for channel in kept if node == 2 else ():
                    await self._add_channel(place, channel)
                await self.settle()

        self.run(start())

    def teardown(self) -> None:
        with self.runner:
            try:
                if self.in_order:  # the last steps may not have waited
                    self.run(self.settle())
            finally:
                self.run(self.cluster.close())

    # ---------------------------------------------------------------- whose turn it is

    def open_places(self) -> list[Place]:
        """Return the open scopes, those of `games` more often."""
        games = [place for place in self.model.sharded if place.scope == "games"]
        return [*games, *games, *games, *self.model.sharded]

    def open_clients(self) -> list[Client]:
        """Return the clients in open scopes; of a node that has not waited, if it has any."""
        found = [c for c in self.model.clients if c.place in self.model.sharded and not c.closed]
        busy = {self.cluster.cut_off, *[place.node for place in self.cluster.unsynced]}
        return [client for client in found if client.place.node in busy] or found

    async def settle(self, how: str = "synced") -> None:
        await self.cluster.sync(how)
        await self.cluster.check()

    async def turn_of(self, place: Place, *, alone: bool = True) -> Any:
        """Return a scope once it knows all changes. Unless it acts `alone`, all nodes know them."""
        busy = {self.cluster.cut_off, *[other.node for other in self.cluster.unsynced]} - {None}
        if busy - {place.node} or not alone:
            await self.cluster.sync()
        return self.cluster.scopes[place]

    async def change_at(self, place: Place, *, alone: bool = True) -> Any:
        scope = await self.turn_of(place, alone=alone)
        self.cluster.unsynced[place] = None
        return scope

    def beside(self, client: Client, node: int) -> Place:
        """Return the client's scope on that node if it is open there, or else its own place."""
        place = Place(node, client.place.scope)
        return place if place in self.model.sharded else client.place

    def handle(self, client: Client, form: str, caller: Place, channel: str) -> Any:
        """Return one of the three ways to name a client. The first works on its own node only."""
        real = self.cluster.readers[client].client
        if form == "client" and caller == client.place:
            return real
        return real.address if form == "address" else Member(channel, real.id, real.node.id)

    # ---------------------------------------------------------------- clients

    async def _open(self, client: Client, create: Callable[..., Awaitable[Reader]]) -> bool:
        """Open a client in both worlds, and return whether that was allowed."""
        old = self.model.client_at(client.place.node, client.id)
        refused = self.model.sharded[client.place] if client.replace else old is not None
        gaps: list[None] = []
        with raises_if(refused, ConfigError):
            reader = await create(
                gaps,
                id=client.id,
                replace=client.replace,
                max_pending=client.max_pending,
                overflow=client.overflow,
                on_gap=None if client.max_pending == 0 else partial(gaps.append, None),
            )
            self.cluster.readers[client] = reader
            self.model.open_client(client)
            if old is not None:
                self.cluster.unsynced[old.place] = None
        return not refused

    @step(place=places, id=ids, limit=limits | st.just(0), overflow=overflows, age=ages)
    async def client(self, place: Place, id: str, limit: Any, overflow: str, age: Any) -> None:
        scope = await self.change_at(place)

        async def create(gaps: list[None], **options: Any) -> Reader:
            return Reader(scope.client(max_age_s=age, **options), gaps)

        await self._open(Client(place, id, id == REPLACING, limit, overflow), create)

    async def _subscribe(
        self,
        place: Place,
        id: str,
        names: Sequence[str],
        pattern: Sequence[str],
        *,
        meta: Any = None,
        group: str | None = None,
        hidden: bool = False,
        limit: int | None = None,
        overflow: str = "drop_oldest",
    ) -> None:
        scope = await self.change_at(place)
        client = Client(place, id, id == REPLACING, limit, overflow)
        names = names if names or pattern else ["a.1"]
        meta, group = None if hidden else meta, None if pattern else group_for(client, group)

        async def create(gaps: list[None], **options: Any) -> Reader:
            options["pattern"] = pattern[0] if len(pattern) == 1 else pattern or None
            made = await scope.subscribe(
                *names, meta=meta, queue=group, visible=not hidden, **options
            )
            return Reader(made.client, gaps, made)

        if await self._open(client, create):
            for channel in names:
                self.model.join(client, channel, meta, group, not hidden)
            for each in pattern:
                self.model.join_pattern(client, each)

    @step(
        place=places,
        id=ids,
        names=plain_channels,
        pattern=patterns,
        meta=metas,
        group=groups,
        hidden=rarely,
        limit=limits,
        overflow=overflows,
    )
    async def subscribe(self, **drawn: Any) -> None:
        await self._subscribe(**drawn)

    @step(client=clients)
    async def close_client(self, client: Client) -> None:
        await self.change_at(client.place)
        reader = self.cluster.readers[client]
        await (reader.subscription or reader.client).close()
        client.close()
        with pytest.raises(ClosedError):
            await reader.client.join("a.1")

    # ---------------------------------------------------------------- memberships

    @step(
        client=clients,
        channel=channels,
        meta=metas,
        group=groups,
        hidden=rarely,
        wait=among(None, "all", "all", "each"),
    )
    async def join(self, client: Client, **drawn: Any) -> None:
        await self._join(client, client.place, "client", **drawn)

    @step(
        client=clients,
        by=nodes,
        form=handles,
        channel=channels,
        meta=metas,
        group=groups,
        hidden=rarely,
        wait=among(None, "all"),
    )
    async def invite(self, client: Client, by: int, form: str, **drawn: Any) -> None:
        await self._join(client, self.beside(client, by), form, **drawn)

    async def _join(
        self,
        client: Client,
        caller: Place,
        form: str,
        *,
        channel: str,
        meta: Any,
        group: str | None,
        hidden: bool,
        wait: Any,
    ) -> None:
        meta, group = None if hidden else meta, group_for(client, group)
        if channel in client.patterns:
            await self.turn_of(client.place)
            with pytest.raises(ConfigError):
                await self.cluster.readers[client].client.join(channel)
            return
        scope = await self.turn_of(caller, alone=caller == client.place and wait is None)
        if wait == "each":
            wait = sum([place.scope == caller.scope for place in self.model.sharded]) - 1 or None
        options = {"meta": meta, "queue": group, "visible": not hidden, "wait": wait}
        options["timeout"] = None if wait is None else WAIT_S
        is_refused = client.has_other_visibility(channel, not hidden)
        with raises_if(is_refused, ConfigError):
            if form == "client" and caller == client.place:
                await self.cluster.readers[client].client.join(channel, **options)
            else:
                await scope.join(channel, self.handle(client, form, caller, "b.1"), **options)
        if is_refused:
            return
        self.model.join(client, channel, meta, group, not hidden)
        if wait is None or client.replace:  # `wait` covers the join, not the removals
            self.cluster.unsynced[client.place] = None  # the client's node made the change
        else:
            await self.cluster.check()

    @step(client=clients, names=plain_channels, meta=metas, group=groups)
    async def join_many(self, client: Client, names: list[str], meta: Any, group: Any) -> None:
        scope = await self.change_at(client.place)
        here = [c for c in self.model.clients if c.place == client.place and not c.closed]
        here = [each for each in here if group_for(each, group) == group]
        pairs = [(name, each) for each in here for name in names]
        real = ((name, self.cluster.readers[each].client) for name, each in pairs)
        if any(each.has_other_visibility(name, True) for name, each in pairs):
            with pytest.raises(ConfigError):
                await scope.join_many(real, meta=meta, queue=group)
            return
        new = sum([self.model.join(each, name, meta, group, True) for name, each in pairs])
        assert await scope.join_many(real, meta=meta, queue=group) == new

    @step(client=clients, channel=channels, meta=metas, merge=flags)
    async def update(self, client: Client, channel: str, meta: Any, merge: bool) -> None:
        await self.change_at(client.place)
        channel = channel if channel in client.channels else next(iter(client.channels), channel)
        old = client.channels.get(channel)
        with raises_if(old is None or not old.visible or (merge and meta is None), ConfigError):
            await self.cluster.readers[client].client.update(channel, meta=meta, merge=merge)
            assert old is not None
            client.channels[channel] = old._replace(meta=(old.meta or {}) | meta if merge else meta)

    @step(client=clients, channel=channels)
    async def leave(self, client: Client, channel: str) -> None:
        await self.change_at(client.place)
        assert await self.cluster.readers[client].client.leave(channel) == client.leave(channel)

    @step(client=clients, by=nodes, form=among("member", "address"), channel=channels)
    async def remove(self, client: Client, by: int, form: str, channel: str) -> None:
        caller = self.beside(client, by)
        scope = await self.change_at(caller, alone=not self.model.sharded[caller])
        found = await scope.leave(channel, self.handle(client, form, caller, channel))
        assert found == client.remove(channel)

    @step(place=places, names=plain_channels, id=ids, form=handles)
    async def leave_many(self, place: Place, names: list[str], id: str, form: str) -> None:
        scope = await self.change_at(place, alone=not self.model.sharded[place])
        others = [client for client in self.model.clients_in(place.scope) if client.id != id]
        pairs = [(name, client) for client in others for name in names]
        real = ((name, self.handle(client, form, place, name)) for name, client in pairs)
        own = [client for client in others if form == "client" and client.place == place]
        ended = sum([c.leave(name) if c in own else c.remove(name) for name, c in pairs])
        assert await scope.leave_many(real) == ended

    async def _add_channel(self, place: Place, channel: str) -> None:
        await (await self.change_at(place)).add_channel(channel)
        self.model.kept.add((place, channel))

    @step(place=places, channel=channels)
    async def add_channel(self, place: Place, channel: str) -> None:
        await self._add_channel(place, channel)

    @step(place=places, channel=channels)
    async def del_channel(self, place: Place, channel: str) -> None:
        scope = await self.change_at(place, alone=not self.model.sharded[place])
        assert await scope.del_channel(channel) == self.model.del_channel(place.scope, channel)

    async def _toggle(self, client: Client, channel: str, group: str | None) -> None:
        """Join a channel, or leave it."""
        await self.change_at(client.place)
        real = self.cluster.readers[client].client
        group = group_for(client, group)
        if channel in client.names:
            assert await real.leave(channel) == client.leave(channel)
        else:
            await real.join(channel, queue=group)
            self.model.join(client, channel, None, group, True)

    @step(client=clients, channel=channels, group=groups)
    async def change_while_cut(self, client: Client, channel: str, group: str | None) -> None:
        """This change, and the node's next ones, are lost on the way and must be repaired."""
        await self.cluster.sync()
        await self.cluster.cut(client.place.node)
        await self._toggle(client, channel, group)

    @step(client=clients, rejoin=flags, whole=flags)
    async def remove_concurrently(self, client: Client, rejoin: bool, whole: bool) -> None:
        """A removal wins over an update that it has not seen, and loses to a new join."""
        await self.settle()
        listed = [name for name, membership in client.channels.items() if membership.visible]
        others = {self.beside(client, node) for node in NODES} - {client.place}
        full = [place for place in sorted(others) if not self.model.sharded[place]]
        if not listed or not full:  # a sharded scope removes members only while they are connected
            raise NotApplicableError
        channel, caller = listed[0], full[0]
        scope, real = self.cluster.scopes[caller], self.cluster.readers[client]
        await self.cluster.cut(client.place.node)
        self.cluster.unsynced = dict.fromkeys([caller, client.place])
        if whole:
            assert await scope.del_channel(channel) == self.model.del_channel(caller.scope, channel)
        else:
            assert await scope.leave(channel, real.client.address) == client.remove(channel)
        if rejoin:
            assert await real.client.leave(channel)
            await real.client.join(channel)
            client.exits.clear()  # it had left by itself
            self.model.join(client, channel, None, None, True)
        else:
            await real.client.update(channel, meta="too late")
        await self.settle()

    # ---------------------------------------------------------------- reading members

    async def _wait_for(self, place: Place, channel: str) -> None:
        scope = await self.turn_of(place, alone=False)
        right = {k: v for k, v in self.model.members(place.scope).items() if k[0] == channel}
        assert self.cluster.listing(*await scope.wait_for(channel, 0, timeout=WAIT_S)) == right
        assert len(await scope.wait_for(channel, len(right), timeout=WAIT_S)) == len(right)
        self.cluster.followed.add((place, channel))

    @step(place=places, channel=channels)
    async def wait_for(self, place: Place, channel: str) -> None:
        await self._wait_for(place, channel)

    @step(place=places, channel=channels | st.none(), prefix=among(None, "a."), merged=rarely)
    async def watch(self, place: Place, channel: Any, prefix: Any, merged: bool) -> None:
        scope = await self.turn_of(place, alone=False)
        prefix = prefix if channel is None else None
        names = [channel] if channel else [x for x in CHANNELS if x.startswith(prefix or "")]
        with raises_if(channel is None and self.model.sharded[place], ConfigError):
            watch = scope.watch(channel, prefix=prefix, interval=0.002 if merged else 0)
            self.cluster.mirrors.append(Mirror(place, names, watch))
        if len(self.cluster.mirrors) > 3:
            self.cluster.mirrors.pop(0).watch.close()

    @step(place=places)
    async def look(self, place: Place) -> None:
        """A node shows its own changes at once."""
        scope = await self.turn_of(place, alone=not self.model.sharded[place])
        members = self.cluster.check_lists(place)
        if self.model.sharded[place]:
            with pytest.raises(ConfigError):
                scope.channels()
            return
        names, stats = self.model.channels(place.scope), scope.stats()
        assert (stats.channels, stats.members) == (len(names), len(members))
        assert scope.channels("a.") == tuple(name for name in names if name.startswith("a."))
        assert [m for x in CHANNELS for m in scope.members(x, include_down=True)] == members

    # ---------------------------------------------------------------- messages

    def _message(self, sender: Place, channel: str, headers: Any = None) -> Sent:
        return Sent(next(self.serial), channel, sender.node, tuple((headers or {}).items()))

    def _excluded(self, client: Client | None, caller: Place, channel: str) -> Any:
        if client is None or client not in self.cluster.readers:
            return None
        return self.handle(client, "client", caller, channel)

    def _check_receipt(self, receipt: Receipt, place: Place, to: Audience, confirmed: bool) -> None:
        ids = {client: self.cluster.nodes[client.place.node].id for client in to.plain}
        sharded, members = self.model.sharded[place], len(to.plain) + len(to.groups)
        assert receipt.groups.keys() - to.waiting.keys() == to.groups.keys(), receipt
        for name, job in to.waiting.items():
            job.is_certain |= name in receipt.groups
            assert receipt.groups.get(name) is (Outcome.QUEUED if job.is_certain else None), receipt
        assert receipt.owners.keys() >= {*ids.values()}, receipt
        if not confirmed:
            assert sharded or receipt.members == members, receipt
            assert not any(receipt.owners[node].refused for node in ids.values()), receipt
            return
        assert receipt.members == sum(receipt.clients.values()) == members - len(to.full), receipt
        assert Counter(receipt.clients) >= Counter(ids[c] for c in ids if c not in to.full), receipt
        assert all(receipt.groups[name] is Outcome.DELIVERED for name in to.groups), receipt
        if not (sharded and to.full):
            assert receipt.complete == (members > 0 and not to.full), receipt

    async def _publish(
        self, place: Place, channel: str, exclude: Client | None = None, **options: Any
    ) -> None:
        message = self._message(place, channel, options.get("headers"))
        receipt = await self.cluster.scopes[place].publish(
            channel, message.data, exclude=self._excluded(exclude, place, channel), **options
        )
        confirmed = "confirm" in options
        audience = self.model.publish(
            place.scope,
            message,
            exclude,
            confirmed=confirmed,
            key=options.get("key"),
            queue=options.get("queue"),
        )
        self._check_receipt(receipt, place, audience, confirmed)

    async def _delivered(self, place: Place, *, flush: bool) -> None:
        """Wait for the unconfirmed messages of a node, and compare."""
        if flush:
            await self.cluster.nodes[place.node].flush(timeout=WAIT_S)
        else:
            await self.cluster.send_markers(place.node)
        for client, reader in self.cluster.readers.items():
            if client.closed and client.dropped:  # it leaves its channels in the background
                assert reader.client.closed
                await reader.client.close()
                self.cluster.unsynced[client.place] = None
        await self.settle()

    @step(
        place=places,
        channel=channels,
        exclude=excludes,
        headers=headers,
        age=ages,
        queue=groups,
        times=among(1, 3),
        flush=flags,
    )
    async def publish(self, place: Place, age: Any, times: int, flush: bool, **drawn: Any) -> None:
        await self.settle()
        for _ in range(times):
            await self._publish(place, max_age_s=age, **drawn)
        await self._delivered(place, flush=flush)

    @step(place=places, channel=channels, off=nodes)
    async def publish_while_cut(self, place: Place, channel: str, off: int) -> None:
        """Messages are held for nodes without a link. Those for queue groups are not."""
        await self.settle()
        members = [each.channels.get(channel) for each in self.model.clients_in(place.scope)]
        if any(membership and membership.group for membership in members):
            raise NotApplicableError
        await self._wait_for(place, channel)  # or a sharded scope may wait for former groups
        await self.cluster.cut(off)
        await self._publish(place, channel)
        await self.cluster.sync()
        await self._publish(place, channel)
        await self._delivered(place, flush=False)

    @step(place=places, channel=channels, exclude=excludes, headers=headers, times=among(1, 3))
    async def publish_confirmed(self, times: int, **drawn: Any) -> None:
        await self.settle()
        for _ in range(times):
            await self._publish(confirm=WAIT_S, **drawn)
        await self.cluster.check()

    @step(place=places, channel=among(*CHANNELS[:3]), group=groups, exclude=excludes, confirm=flags)
    async def publish_by_key(
        self, place: Place, channel: str, group: Any, exclude: Any, confirm: bool
    ) -> None:
        """Add a worker on each node, so that there is a choice, and publish with each key."""
        for home in [each for each in self.model.sharded if each.scope == place.scope]:
            await self._subscribe(home, f"new-{next(self.serial)}", [channel], (), group=group)
        await self.settle()
        options = {"confirm": WAIT_S} if confirm else {}
        for key in KEYS:
            if not self._listed_only_owner(place, channel, key, exclude):
                await self._publish(place, channel, exclude, key=key, **options)
            if not confirm and any(client.closed for client in self.model.clients):
                break  # an overflow has closed a client, which leaves in the background
        await self._delivered(place, flush=False)

    def _listed_only_owner(self, place: Place, channel: str, key: Any, exclude: Any) -> bool:
        """Return whether the key's owner takes no messages, for which nothing is promised."""
        owners = self.model.key_owners(place.scope, channel, key, exclude)
        return bool(owners) and owners[0].max_pending == 0

    @step(place=places, channel=channels, key=st.none() | keys, exclude=excludes, headers=headers)
    async def publish_nowait(
        self, place: Place, channel: str, key: Any, exclude: Any, headers: Any
    ) -> None:
        await self.settle()
        scope, message = self.cluster.scopes[place], self._message(place, channel, headers)
        excluded = self._excluded(exclude, place, channel)
        if key is not None and self._listed_only_owner(place, channel, key, exclude):
            raise NotApplicableError
        try:
            members = scope.publish_nowait(
                channel, message.data, key=key, headers=headers, exclude=excluded
            )
        except QueueFullError:  # it has to ask for the members first, and sends nothing
            assert self.model.sharded[place]
        else:
            to = self.model.publish(place.scope, message, exclude, confirmed=False, key=key)
            assert self.model.sharded[place] or members == len(to.plain) + len(to.groups)
        await self._delivered(place, flush=False)

    @step(client=clients, by=nodes, channel=channels, group=groups, confirm=flags)
    async def publish_after(
        self, client: Client, by: int, channel: str, group: Any, confirm: bool
    ) -> None:
        """Another node publishes right after a join or a leave, with only a token to go by."""
        await self.settle()
        if client.closed:  # a subscription that has just read its last exit
            raise NotApplicableError
        await self._toggle(client, channel, group)
        scope = self.cluster.scopes[client.place]
        place, options = self.beside(client, by), {"confirm": WAIT_S} if confirm else {}
        await self._publish(place, channel, after=Token.parse(str(scope.token())), **options)
        await self._delivered(place, flush=False)

    @step(
        client=one_of(lambda machine: [*machine.model.clients, None]),
        place=places,
        channel=channels | st.just(""),
        headers=headers,
        age=ages,
        confirm=flags,
    )
    async def send(
        self,
        client: Client | None,
        place: Place,
        channel: str,
        headers: Any,
        age: Any,
        confirm: bool,
    ) -> None:
        """Send to a member of `channel`, or to an address. None is a client that never existed."""
        await self.settle()
        node, id = (0, "nobody") if client is None else (client.place.node, client.id)
        node_id, client = self.cluster.nodes[node].id, self.model.client_at(node, id)
        message = self._message(place, channel, headers)
        to = Member(channel, id, node_id) if channel else Address.parse(f"{id}@{node_id}")
        receipt = await self.cluster.scopes[place].send(
            to, message.data, headers=headers, max_age_s=age, confirm=WAIT_S if confirm else None
        )
        if taken := self._addressed(client, place, channel):
            taken.put(message, confirmed=confirm)
        if confirm:
            assert (receipt.members, receipt.complete) == (bool(taken), bool(taken)), receipt
        await self._delivered(place, flush=False)

    @staticmethod
    def _addressed(client: Client | None, place: Place, channel: str) -> Client | None:
        """Return the client if a message for it alone, as a member of `channel`, reaches it."""
        if client is None or client.closed or client.max_pending == 0:
            return None
        member = client.place.scope == place.scope and channel in client.channels
        return client if member or not channel else None

    @step(place=places, channel=channels, exclude=excludes, headers=headers)
    async def request(self, place: Place, channel: str, exclude: Any, headers: Any) -> None:
        await self.settle()
        members = self.model.askable(place.scope, channel, exclude)
        able = [client for client in members if client.max_pending != 0]
        excluded = self._excluded(exclude, place, channel)
        with raises_if(not able, UnreachableError if members else NoMembersError):
            await self._ask(place, channel, self._message(place, channel, headers), able, excluded)

    @step(place=places, channel=channels, key=keys, exclude=excludes)
    async def request_by_key(self, place: Place, channel: str, key: Any, exclude: Any) -> None:
        await self.settle()
        if self._listed_only_owner(place, channel, key, exclude):
            raise NotApplicableError
        able = self.model.key_owners(place.scope, channel, key, exclude)[:1]
        message, excluded = self._message(place, channel), self._excluded(exclude, place, channel)
        with raises_if(not able, NoMembersError):
            await self._ask(place, channel, message, able, excluded, key)

    @step(place=places, channel=channels, key=keys)
    async def look_up_owner(self, place: Place, channel: str, key: Any) -> None:
        await self._wait_for(place, channel)
        scope, owners = (
            self.cluster.scopes[place],
            self.model.key_owners(place.scope, channel, key, None),
        )
        with raises_if(not owners, NoMembersError):
            found = owner(getattr(scope, "blocking", scope), channel, key)
            assert [*self.cluster.listing(found)] == [(channel, owners[0].place.node, owners[0].id)]

    @step(client=clients, by=nodes, channel=channels | st.just(""), headers=headers)
    async def request_one(self, client: Client, by: int, channel: str, headers: Any) -> None:
        place = self.beside(client, by)
        to = self.handle(client, "member" if channel else "address", place, channel)
        await self.settle()
        able = [client] if self._addressed(client, place, channel) else []
        with raises_if(not able, UnreachableError):
            await self._ask(place, to, self._message(place, channel, headers), able)

    async def _ask(
        self,
        place: Place,
        to: Any,
        message: Sent,
        able: list[Client],
        exclude: Any = None,
        key: Any = None,
    ) -> None:
        """Make a request, and answer it as the one client of `able` that receives it."""
        asking = asyncio.ensure_future(
            self.cluster.scopes[place].request(
                to,
                message.data,
                timeout=WAIT_S,
                key=key,
                headers=dict(message.headers),
                exclude=exclude,
            )
        )
        asked: list[tuple[Any, Any]] = []

        async def has_arrived() -> bool:
            for client in able:
                real = self.cluster.readers[client].client
                asked.extend([(real, item) for item in await self.cluster.read(client)])
            return asking.done() or bool(asked)

        await until(has_arrived)
        if not asked:
            await asking  # raises the reason
        ((client, request),) = asked
        assert (self.cluster.sent(request), request.wants_reply) == (message, True)
        if message.data % 3 == 0:
            assert request.fail(f"no {message.data}")
            with pytest.raises(RemoteError, match=f"failed: 'no {message.data}'"):
                await asking
            return
        assert request.reply(-message.data, headers={"by": "test"})
        answer = await asking
        assert (answer.data, answer.headers) == (-message.data, {"by": "test"})
        assert answer.sender == client.node.id

    # ---------------------------------------------------------------- scopes, nodes and links

    def _open_games(self, node: int, *, prefer_sharded: bool) -> None:
        sharded = self.kind == "sharded" or (self.kind == "mixed" and prefer_sharded)
        self.cluster.open_scope(Place(node, "games"), sharded=sharded)

    async def _publish_first(self, place: Place, channel: str | None) -> None:
        """Publish before this scope has heard of any other node; every other time with a key."""
        if channel is not None:
            message = self._message(place, channel)
            key = message.data if message.data % 2 else None
            await self.cluster.scopes[place].publish(channel, message.data, key=key)
            audience = self.model.publish(place.scope, message, None, confirmed=False, key=key)
            workers = [worker for group in audience.groups.values() for worker in group]
            workers += [] if key is None else audience.plain
            without_queue = sum(worker.max_pending == 0 for worker in workers)
            try:
                await self.cluster.nodes[place.node].flush(timeout=WAIT_S)
            except DrainError as error:
                copies = sum(count for _, count in error.publications.values())
                if not 0 < copies <= without_queue:
                    raise

    async def _publish_everywhere(self, place: Place) -> None:
        """Check that the routes of a neighbour are right for each channel."""
        neighbour = Place((place.node + 1) % len(NODES), place.scope)
        for channel in CHANNELS[:3] if neighbour in self.model.sharded else ():
            await self._publish(neighbour, channel, confirm=WAIT_S)
            await self.cluster.check()

    @step(node=nodes)
    async def close_scope(self, node: int) -> None:
        if (place := Place(node, "games")) not in self.model.sharded:
            raise NotApplicableError
        scope = await self.change_at(place)
        await self.cluster.close_scope(place)
        with pytest.raises(ClosedError):
            await scope.publish("a.1", None)

    @step(node=nodes, sharded=flags, cut=flags, pattern=patterns, first=channels | st.none())
    async def reopen_scope(
        self, node: int, sharded: bool, cut: bool, pattern: Any, first: str | None
    ) -> None:
        """Open the scope anew and subscribe at once. With `cut`, the others miss the closing."""
        await self.settle()
        place = Place(node, "games")
        if cut:
            await self.cluster.cut(node)
        if place in self.model.sharded:
            await self.cluster.close_scope(place)
        self._open_games(node, prefer_sharded=sharded)
        for client in self.model.clients_in("games"):
            if client.place == place and client.replace and self.model.sharded[place]:
                await self.cluster.readers[client].client.close()  # it could not be opened here
                client.close()
        await self._subscribe(place, f"new-{next(self.serial)}", (), pattern)
        await self._publish_first(place, None if cut else first)
        await self.settle("converged")
        await self._publish_everywhere(place)

    @step(
        node=nodes,
        how=among("close", "drain", "stop"),
        blocking=flags,
        codec=rarely,
        sharded=flags,
        id=ids,
        first=channels | st.none(),
    )
    async def restart(
        self, node: int, how: str, sharded: bool, id: str, first: str | None, **options: bool
    ) -> None:
        await self.settle()
        await self.cluster.end(node, how)
        await self.cluster.check()
        await self.cluster.start(node, **options)
        self._open_games(node, prefer_sharded=sharded)
        place = Place(node, "games")
        if id == REPLACING:  # if not, a slow start replaces later, and no call waits for that
            await self.cluster.meet()
            await self.cluster.scopes[place].converged(timeout=WAIT_S)
        await self._subscribe(place, id, ["a.1"], ())
        await self._publish_first(place, first)
        await self.cluster.meet()
        await self.settle()
        await self._publish_everywhere(place)
