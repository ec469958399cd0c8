"""A harness of two nodes that makes every public call with invalid arguments."""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import is_dataclass
from typing import Any, Final

from crdtpubsub import (
    Address,
    ChannelMap,
    ChannelWatch,
    Client,
    ClosedError,
    Config,
    ConfigError,
    CrdtPubSubError,
    InvalidNameError,
    Member,
    Message,
    Node,
    NodeId,
    PayloadError,
    PayloadTooLargeError,
    Subscription,
    SyncChannelWatch,
    SyncClient,
    SyncNode,
    SyncSubscription,
    SyncWatch,
    Token,
    Watch,
)
from crdtpubsub.errors import short_repr
from tests.project.surface import CALLS, CLASSES, Called
from tests.support.internals import node_of
from tests.support.nodes import WAIT_S, until

SOON_S: Final = 0.005
"""A short timeout for calls that may never get an answer."""


class Text(str):
    """A subclass of `str`."""

    __slots__ = ()


class BrokenRepr:
    """An object that raises when it is formatted for an error message."""

    def __repr__(self) -> str:
        raise ZeroDivisionError


UNKNOWN_NODE: Final = NodeId("0" * 32)
WRONG: Final[Any] = 5
INVALID: Final[Mapping[str, Callable[[World], object]]] = {
    "None": lambda _: None,
    "True": lambda _: True,
    "0": lambda _: 0,
    "-1": lambda _: -1,
    "1.5": lambda _: 1.5,
    "10**400": lambda _: 10**400,
    "10**5000": lambda _: 10**5000,  # Python refuses to write it down
    "nan": lambda _: float("nan"),
    "inf": lambda _: float("inf"),
    "-inf": lambda _: float("-inf"),
    "bytes": lambda _: b"room",
    "no text": lambda _: "",
    "300 bytes": lambda _: "x" * 300,
    "a control character": lambda _: "a\nb",
    "a lone surrogate": lambda _: "\ud800",
    "a subclass of str": lambda _: Text("room"),
    "a word": lambda _: "room",
    "an empty list": lambda _: [],
    "a list": lambda _: ["room"],
    "a list of pairs": lambda _: [("room", 5)],
    "a pair without a channel": lambda w: [(None, w.mate)],
    "a dict": lambda _: {5: b"room"},
    "a generator": lambda _: (name for name in ("room", 5)),
    "an object": lambda _: object(),
    "an object without repr": lambda _: BrokenRepr(),
    "a list of such": lambda _: [BrokenRepr()],
    "a coroutine function": lambda _: asyncio.sleep,
    "a closed client": lambda w: w.closed,
    "a client of another node": lambda w: w.strangers[0],
    "a client of another scope": lambda w: w.strangers[1],
    "a client of another door": lambda w: w.strangers[2],
    "a member of no node": lambda _: Member("room", "ann", NodeId("x")),
    "a member of a number": lambda _: Member("room", "ann", WRONG),
    "a member that is none": lambda _: Member(WRONG, [], {}),  # type: ignore[arg-type]
    "a member of nobody": lambda _: Member("room", "ann", UNKNOWN_NODE),
    "an address that is none": lambda _: Address([], {}),  # type: ignore[arg-type]
    "an address on no node": lambda _: Address(NodeId("x"), "ann"),
    "an address of nobody": lambda _: Address(UNKNOWN_NODE, "ann"),
    "a token that is none": lambda _: Token(WRONG, WRONG),
    "a token of numbers": lambda _: Token("default", (WRONG,)),
    "a token of no scope": lambda _: Token("nowhere", ()),
}

SPARED: Final = {
    ("memberships", "a client of another door"),  # to go through it is to wait for its messages
}

ENDLESS: Final = {"None", "True", "1.5", "10**400", "10**5000", "inf"}
"""Timeouts and member counts that may make a call wait until it is cancelled."""

RIGHT: Final[Mapping[str, Callable[[World], object]]] = {
    "advertise": lambda _: "tcp://127.0.0.1:9",
    "after": lambda w: w.home.token(),
    "at_most": lambda _: 5,
    "auto_ack": lambda _: False,
    "bind": lambda _: "tcp://127.0.0.1:*",
    "channel": lambda _: "room",
    "channels": lambda _: "room",
    "client": lambda w: w.strangers[2].address if w.is_sharded else w.mate,
    "cluster": lambda _: "nonsense",
    "codec": lambda _: None,
    "config": lambda _: None,
    "confirm": lambda w: w.patience_s,
    "data": lambda _: 1,
    "exclude": lambda w: w.mate,
    "handler": lambda w: lambda _: w.end(),
    "headers": lambda _: {"a": "b"},
    "jobs_bytes_max": lambda _: 2**20,
    "member": lambda w: w.mate,
    "memberships": lambda w: [("room", w.mate)],
    "meta": lambda _: {"a": 1},
    "name": lambda _: "other",
    "nodes": lambda _: 5,
    "prefix": lambda _: "ro",
    "queue": lambda _: "workers",
    "seeds": lambda _: ["tcp://127.0.0.1:9"],
    "text": lambda w: w.text,
    "timeout": lambda w: w.patience_s,
    "to": lambda w: w.to,
    "token": lambda w: w.home.token(),
    "types": lambda _: Config,
    "wait": lambda _: 1,
}
"""Valid values for the other arguments. Arguments that are not listed use their defaults."""

ONE_OF_MANY: Final = ("channels", "types")
"""Arguments such as `*channels`."""

WORDS: Final = {
    "member": ["client"],
    "memberships": ["channel", "client", "member"],
    "seeds": ["seed"],
}
"""Other words that an error message may use for an argument."""

REFUSED: Final = (
    ClosedError, ConfigError, InvalidNameError, PayloadError, PayloadTooLargeError,
)  # fmt: skip
"""Errors after which the state must be unchanged."""

CAUSED: Final = ("confirmed", "mailbox_dropped", "publications", "recovered", "requests")
"""Counters that only calls increment; the others also change in the background."""


def _asked() -> Iterator[Called]:
    for called in CALLS:
        made_by_users = called.name != "__init__" or called.cls in (Node, SyncNode)
        if called.name == "shared":  # it takes what `from_env` takes, and its node runs on
            continue
        if called.cls is ChannelMap:  # it needs no node: see tests/crdt/test_channel_map.py
            continue
        if parameters(called) and made_by_users:
            yield called
    for cls in CLASSES.values():
        if is_dataclass(cls) and hasattr(cls, "__post_init__"):  # it validates its fields
            yield Called(cls, "__init__", cls.__init__)


def parameters(called: Called) -> dict[str, inspect.Parameter]:
    """Return the parameters of a call, with `**overrides` expanded."""
    found = inspect.signature(called.function).parameters
    if "overrides" in found:
        assert called.cls is not None
        found = inspect.signature(called.cls).parameters
    return {name: found[name] for name in found if name not in ("self", "cls")}


ASKED: Final = tuple(_asked())
"""Every public call that takes an argument, by introspection."""


class World:
    """Two linked nodes with a scope each: one uses the asyncio API, one the blocking API."""

    def __init__(self, here: Node, there: SyncNode, *, sharded: bool) -> None:
        sides = [node.scope("side", sharded=sharded) for node in (here, there)]
        self.homes: Final[list[Any]] = [here, sides[0], there, sides[1]]
        self.is_sharded = sharded
        self.mates: Final[list[Any]] = [h.client(f"mate{n}") for n, h in enumerate(self.homes)]
        self.nodes: Final = [here, node_of(there)]
        self.ears: Final = [node.client("ear") for node in self.nodes]
        self.closed: Client = here.client("closed")
        self.strangers: list[Any] = []
        self.home: Any = here
        self.mate: Any = None  # a client of that scope, in its "room"
        self.reader: Any = None
        self._kept: list[Any] = []
        self.to: Any = None
        self.text: str = ""
        self.patience_s: float = SOON_S
        self.errors = _Errors()
        self._checks = 0
        self._tasks: list[asyncio.Task[Any]] = []

    async def begin(self) -> None:
        """Set up the members that the calls expect."""
        await self.closed.close()
        for home, mate in zip(self.homes, self.mates, strict=True):
            await _done(home.join("room", mate))
            await _done(home.wait_for("room", timeout=WAIT_S))  # a sharded scope then follows it
        for home in self.homes[:2]:  # responders for both nodes
            desk = await home.subscribe("desk")
            self._tasks.append(asyncio.create_task(desk.handle(_answer)))
        for ear in self.ears:
            await ear.join("ear")
        for node in self.nodes:
            await node.converged(timeout=WAIT_S)

    async def end_all(self) -> None:
        """End all remaining tasks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def end(self) -> None:
        """Close the subscription or client that is being read."""
        client = getattr(self.reader, "client", self.reader)
        getattr(client, "_client", client)._shut()

    # ---------------------------------------------------------------- one call

    async def ask(
        self, called: Called, wrong: Mapping[str, str], *, full: bool = False, flag: str = ""
    ) -> str | None:
        """Call with invalid values and report violations.

        `full` passes optional arguments too. `flag` names an option to turn on.
        """
        earlier_home = self.home
        whom = await self._whom(called)
        given: dict[str, Any] = {}
        for name, parameter in parameters(called).items():
            if name in wrong:
                given[name] = INVALID[wrong[name]](self)
            elif name == "prefix" and "channel" in given:
                continue  # they cannot be combined
            elif full or parameter.default is parameter.empty or name == "timeout":
                assert name in RIGHT or parameter.default is not parameter.empty, f"RIGHT: {name}?"
                is_flag_wait = name == "wait" and isinstance(parameter.default, bool)
                listed = name in RIGHT and not is_flag_wait
                given[name] = RIGHT[name](self) if listed else parameter.default
        if flag:
            given[flag] = True
        if flag == "replace":
            await _done(self.home.client("old", replace=True).join("seat"))
            given.setdefault("id", "old")
        if self.home is not earlier_home:
            await self._settle()
        before = self._state()
        endless = len(wrong) > 1 and not ENDLESS.isdisjoint(wrong.values())
        limit = asyncio.timeout(10 * SOON_S if endless else WAIT_S)
        try:
            async with limit:
                await self._use(await _call(called, whom, given))
        except (CrdtPubSubError, TimeoutError) as error:
            if limit.expired():
                return None if endless else "does not return"
            if self.is_sharded and "is sharded" in str(error):
                return None  # the call needs the members of all channels
            if not wrong:
                return f"raises {error!r:.200}"
            if not _names_one(error, {name: given[name] for name in wrong}):
                return f"does not say which argument it was: {error!r:.200}"
            if error.__context__ is not None and not error.__suppress_context__:
                return f"shows an internal {error.__context__!r:.200} in its traceback"
            if isinstance(error, REFUSED) and (after := self._state()) != before:
                return f"was refused, and changed something: {before} {after}"
        except Exception as error:  # noqa: BLE001  (that is what is looked for)
            return f"raises {error!r:.200}"
        finally:
            if called.name == "drain":
                await _done(whom.close())
        return None

    async def _whom(self, called: Called) -> Any:
        """Return an open object that has the method and something to read."""
        cls = called.cls
        assert cls is not None
        at = 2 * cls.__name__.startswith("Sync") + cls.__name__.endswith("Scope")
        self.home, self.mate = self.homes[at], self.mates[at]
        self.strangers = [self.ears[1 - at // 2], self.mates[at ^ 1], self.mates[(at + 2) % 4]]
        self.to = "desk" if called.name == "request" else self.mate.address
        self.text = str(self.home.token() if cls is Token else self.mate.address)
        await _done(self.mate.join("room"))
        if self.mate.pending:
            with suppress(TimeoutError):  # the pending requests may have expired
                await _done(self.mate.get_many(timeout=0))
        if called.name in ("__init__", "from_env", "parse", "standard"):
            return cls
        if called.name == "drain":
            return await _done(cls("tcp://127.0.0.1:*").start())
        if isinstance(self.home, cls):
            return self.home
        if issubclass(cls, Watch | SyncWatch):
            return self.home.watch("room")
        if issubclass(cls, ChannelWatch | SyncChannelWatch):
            return self.home.watch_channels()
        if issubclass(cls, Client | SyncClient):
            reader = self.mate
            if called.name == "handle":  # a valid call ends the reader
                reader = self.reader = self.home.client()
            await self.nodes[at // 2].send(reader.address, 1)
            return reader
        if issubclass(cls, Subscription | SyncSubscription):
            if not isinstance(self.reader, cls) or self.reader.client.closed:
                self.reader = await _done(self.home.subscribe("inbox"))
                self._kept.append(self.reader)  # else it warns that nobody closed it
            if not self.reader.client.pending:
                await self.nodes[at // 2].send(self.reader.client.address, 1)
            return self.reader
        if cls is Message:
            if not isinstance(self.reader, cls) or not self.reader.wants_reply:
                asking = self.nodes[1].request(self.mate.address, 1, timeout=WAIT_S)
                self._tasks.append(asyncio.create_task(asking))
                self.reader = await self.mate.get(timeout=WAIT_S)
            return self.reader
        assert cls is Config, f"how does one get a {cls.__name__}?"
        return Config()

    async def _use(self, made: Any) -> None:
        """Check that the result of an accepted call is usable."""
        if isinstance(made, Config):
            async with Node("tcp://127.0.0.1:*", config=made) as node:
                assert await node.join_many([("room", node.client())]) == 1
        if isinstance(made, Node | SyncNode):
            await _done(made.start())
        if isinstance(made, Watch | SyncWatch | ChannelWatch | SyncChannelWatch):
            await _done(made.get())
            await self.well()
        if hasattr(made, "close"):
            await _done(made.close())

    # ---------------------------------------------------------------- invariants

    async def _settle(self) -> None:
        """Let the effects of earlier calls arrive, or they would seem to be those of the next."""
        for node in self.nodes:
            await node.flush(timeout=WAIT_S)
        for home in 2 * self.homes:  # twice: a node reacts to a replacement of its client
            await _done(home.synced(timeout=WAIT_S))

    def _state(self) -> object:
        """Return all state that a call could have changed."""
        stats = self.home.stats()
        if self.is_sharded:  # it lists neither all channels nor all members
            members = [mate.channels for mate in self.mates]
        else:
            members = {
                channel: [(x, repr(x.meta)) for x in self.home.members(channel)]
                for channel in self.home.channels()
            }
        counters = [stats.counters.get(name, 0) for name in CAUSED]
        return members, self.home.local_channels(), stats.clients, counters, self.mate.pending

    async def well(self) -> None:
        """Check that each node still receives the other's joins and publications."""
        for node, other, ear in zip(self.nodes, self.nodes[::-1], self.ears[::-1], strict=True):
            self._checks += 1
            newcomer = node.client()
            await newcomer.join(f"well {self._checks}")
            await node.publish("ear", self._checks)
            received: object = None
            while received != self._checks:  # nonsense may have been published, too
                received = getattr(await ear.get(timeout=WAIT_S), "data", None)
            assert other.count(f"well {self._checks}") == 1
            await newcomer.close()
            await node.synced(timeout=WAIT_S)
        assert self.errors.texts == []


async def _call(called: Called, whom: Any, given: Mapping[str, Any]) -> Any:
    function = whom if called.name == "__init__" else getattr(whom, called.name)
    some = [given[name] for name in given if name in ONE_OF_MANY]
    others = {name: given[name] for name in given if name not in ONE_OF_MANY}
    assert called.cls is not None
    if called.cls.__name__.startswith("Sync"):
        return await asyncio.to_thread(function, *some, **others)
    return await _done(function(*some, **others))


async def _done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


def _answer(requests: list[Message]) -> None:
    for request in requests:
        if request.wants_reply:
            request.reply(1)


def _names_one(error: Exception, wrong: Mapping[str, object]) -> bool:
    """Return whether the error names one of these arguments or shows its value."""
    if not isinstance(error, ConfigError | InvalidNameError):
        return True
    text = str(error)
    for name, value in wrong.items():
        if any(word in text for word in (name, *WORDS.get(name, []), short_repr(value, 20))):
            return True
    return False


class _Errors(logging.Handler):
    """A log handler that collects errors."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(record.getMessage())


@asynccontextmanager
async def world(*, sharded: bool = False) -> AsyncIterator[World]:
    """Provide a `World` with its members in place."""
    async with Node("tcp://127.0.0.1:*", name="here") as here:
        with SyncNode("tcp://127.0.0.1:*", name="there", seeds=[here.endpoint]) as there:
            await until(lambda: all(any(p.linked for p in n.peers()) for n in (here, there)))
            made = World(here, there, sharded=sharded)
            logging.getLogger().addHandler(made.errors)
            try:
                await made.begin()
                yield made
            finally:
                await made.end_all()
                logging.getLogger().removeHandler(made.errors)
