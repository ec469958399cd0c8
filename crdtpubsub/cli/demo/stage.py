"""The actions of the demo, and the checks of their results.

Each action records the members, messages and exits that it should cause. The checks compare these
expectations with the reports of the nodes: a method named `see_...` waits until they match, and
raises `StepError` if they do not in time.

A member is written `client@node`. An *exit* is the notice that a client gets when another node
removes it. `cluster.nodes[name].ask(command)` runs a command in a node's process, and
`cluster.view(name)` returns the members that this node has last reported, by channel.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Final

from crdtpubsub._util.system import monotonic
from crdtpubsub.cli.demo.narrator import Narrator
from crdtpubsub.cli.demo.process import DemoCluster

NODES: Final = ("athens", "berlin", "cairo", "delhi", "essen")
CLIENTS: Final = {
    "lobby": ("ann@athens", "bob@berlin", "cat@cairo", "dan@delhi", "eve@essen"),
    "news": ("ann@athens", "abe@athens", "cat@cairo", "eve@essen"),
    "games": ("bob@berlin", "bea@berlin", "dan@delhi", "dee@delhi"),
}
PATIENCE_S: Final = float(os.environ.get("CRDTPUBSUB_DEMO_PATIENCE_S", "20"))
"""Timeout of each step: generous for slow machines, and lowered by tests of failures."""
CONFIG: Final = {"probe_interval_s": 0.25, "probe_timeout_max_s": 0.2, "redial_interval_s": 0.25}
"""Shorter intervals than usual, so that the nodes notice a cut, and its end, sooner."""


class StepError(Exception):
    """The nodes did not reach the expected state in time, or reported a wrong result."""

    def __init__(self, what: str, expected: object, seen: object) -> None:
        super().__init__(f"not as expected: {what}")
        self.expected = expected
        self.seen = seen


class Stage:
    """The cluster and its expected state."""

    def __init__(self, cluster: DemoCluster, narrator: Narrator) -> None:
        self.cluster = cluster
        self.narrator = narrator
        self.members: dict[str, set[str]] = {}
        """Channel -> `client@node`."""
        self.due: Counter[tuple[str, str]] = Counter()
        """(`client@node`, text): how often it must arrive."""
        self.held: Counter[tuple[str, str]] = Counter()
        """As `due`, for messages that must arrive when the cut has healed."""
        self.exits_due: Counter[tuple[str, str]] = Counter()
        """(`client@node`, channel): the expected number of exits."""
        self.processes = 0  # how many were started
        self.published = 0  # how many messages; it also numbers their texts
        self.problems: list[str] = []

    # ---------------------------------------------------------------- actions

    async def start_one(self, name: str) -> None:
        """Start a node with a single seed."""
        node = self.cluster.nodes[name]
        seed = NODES[0]
        began_at = monotonic()
        seeds = [] if name == seed else [self.cluster.nodes[seed].proxy.endpoint]
        await node.start(seeds=seeds, config=CONFIG)
        self.processes += 1
        self.narrator.say(
            f"{name} is process {node.pid}, {node.proxy.endpoint}", ms=ms_since(began_at)
        )

    async def joins(self, channel: str, member: str) -> None:
        """Let a client join a channel on its node."""
        client, _, name = member.partition("@")
        await self.cluster.nodes[name].ask("join", channel=channel, client=client)
        self.members.setdefault(channel, set()).add(member)

    async def join_own(self, name: str) -> None:
        """Join all clients of this node to their channels in `CLIENTS`."""
        channels: dict[str, list[str]] = {}
        for channel, members in CLIENTS.items():
            for member in members:
                if node_of(member) == name:
                    await self.joins(channel, member)
                    channels.setdefault(client_of(member), []).append(channel)
        summary = ", ".join(f"{client} joins {' and '.join(c)}" for client, c in channels.items())
        self.narrator.say(f"{name}: {summary}")

    async def deletes(self, name: str, channel: str, *, unseen: set[str]) -> int:
        """Delete the channel on the node `name`; return how many members that has removed.

        The members in `unseen` must survive, because that node has not seen their joins.
        """
        ended = self.members[channel] - unseen
        self.members[channel] &= unseen
        self.exits_due.update((member, channel) for member in ended)
        count: int = await self.cluster.nodes[name].ask("del_channel", channel=channel)
        self.narrator.say(f"{name} removes {count} members: {_clients(ended)}")
        if count != len(ended):
            raise StepError("the number of removed members", len(ended), count)
        return count

    async def publishes(
        self, name: str, channel: str, count: int = 1, *, reach: Collection[str] = NODES
    ) -> float:
        """Publish on the node `name`, wait for the deliveries, and return their time in ms.

        `reach` names the nodes on its side of a cut. The others must get the messages later.
        """
        texts = [f"{channel} {self.published + n} from {name}" for n in range(1, count + 1)]
        self.published += count
        members = {m for m in self.members[channel] if node_of(m) in reach}
        self.due.update((member, text) for member in members for text in texts)
        self.held.update((m, text) for m in self.members[channel] - members for text in texts)
        began_at: float = await self.cluster.nodes[name].ask(
            "publish", channel=channel, texts=texts
        )
        await self._see_due(f"messages from {name} to channel {channel!r}")
        took_ms = 1000 * (self._last_arrival(texts) - began_at)
        if count == 1:
            self.narrator.say(f"from {name} to {_clients(members)}", ms=took_ms)
        return took_ms

    # ---------------------------------------------------------------- checks

    async def see_held_messages(self, since: float) -> int:
        """Wait for the messages that were held during the cut; return their number."""
        held, self.held = self.held, Counter()
        self.due.update(held)
        await self._see_due("the messages that were published during the partition")
        self.narrator.say(
            "the messages from the partition reach the other side: "
            f"{_clients({m for m, _ in held})}",
            ms=ms_since(since),
        )
        return held.total()

    async def see_links(self, names: Collection[str]) -> dict[str, list[str]]:
        """Wait until each of these nodes has a link to each other one; return the links."""

        def missing() -> dict[str, list[str]]:
            everybody = set(names)
            found = {n: sorted(everybody - {n} - self.cluster.linked(n)) for n in names}
            return {name: others for name, others in found.items() if others}

        await self._until(lambda: not missing(), "connections between all nodes", missing)
        self.narrator.say(f"{' '.join(names)} are all connected to each other")
        return {name: sorted(self.cluster.linked(name)) for name in names}

    async def see_members(
        self,
        names: Collection[str],
        *,
        since: float | None = None,
        expected: Mapping[str, set[str]] | None = None,
    ) -> dict[str, float]:
        """Wait until each of these nodes lists exactly the `expected` members, by default all.

        Return, by node, how many ms after the time `since` its list has last changed.
        """
        wanted = {c: m for c, m in (expected or self.members).items() if m}
        took_ms: dict[str, float] = {}

        async def check(name: str) -> None:
            await self._until(
                lambda: self.cluster.view(name) == wanted,
                f"the members that {name} lists",
                lambda: _printable(self.cluster.view(name)),
                _printable(wanted),
            )
            ms = None
            if since is not None:
                ms = max(0.0, 1000 * (self.cluster.nodes[name].seen_at - since))
                took_ms[name] = round(ms, 1)
            self.narrator.view(name, self.cluster.view(name), ms=ms)

        await all_of(check(name) for name in names)
        return took_ms

    async def see_exits(self, since: float) -> None:
        """Wait until each removed member has received its exit."""
        await self._until(
            lambda: not self.exits_due - self.exits(),
            "an exit for each removed member",
            lambda: sorted(self.exits()),
            sorted(self.exits_due),
        )
        removed = _clients(member for member, _ in self.exits_due)
        self.narrator.say(
            f"each removed client has received an exit: {removed}", ms=ms_since(since)
        )

    async def _see_due(self, what: str) -> None:
        def missing() -> list[tuple[str, str]]:
            return sorted(self.due - self.arrived())

        await self._until(lambda: not missing(), what, lambda: {"missing": missing()[:5]})

    async def _until(
        self,
        holds: Callable[[], bool],
        what: str,
        seen: Callable[[], object],
        expected: object = None,
    ) -> None:
        """Wait until `holds()` is true. The other arguments are for the error after a timeout."""
        try:
            await self.cluster.until(holds, within_s=PATIENCE_S)
        except TimeoutError:
            raise StepError(what, expected, seen()) from None

    def views(self, names: Collection[str]) -> dict[str, dict[str, list[str]]]:
        return {name: _printable(self.cluster.view(name)) for name in names}

    def arrived(self) -> Counter[tuple[str, str]]:
        """Return the received messages, in the format of `due`."""
        return sum((node.messages for node in self.cluster.nodes.values()), Counter())

    def exits(self) -> Counter[tuple[str, str]]:
        """Return the received exits, in the format of `exits_due`."""
        return sum((node.exits for node in self.cluster.nodes.values()), Counter())

    def _last_arrival(self, texts: Collection[str]) -> float:
        nodes = self.cluster.nodes.values()
        return max(at for node in nodes for text in texts for at in node.arrivals.get(text, ()))

    def ghosts(self) -> list[str]:
        """Return the listed members whose process has exited."""
        return sorted(
            f"{member} in {channel} at {name}"
            for name in self.cluster.nodes
            for channel, members in self.cluster.view(name).items()
            for member in members
            if node_of(member) not in NODES  # `view` names such a process `ghost-...`
        )


async def all_of(work: Iterable[Awaitable[object]]) -> None:
    """Run all awaitables concurrently; on an error, cancel the others and raise it."""
    tasks = [asyncio.ensure_future(job) for job in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            if not task.cancelling():  # a second cancellation would interrupt its clean-up
                task.cancel()
        await asyncio.wait(tasks)


def client_of(member: str) -> str:
    """`ann` of `ann@athens`."""
    client, _, _node = member.rpartition("@")
    return client


def _clients(members: Iterable[str]) -> str:
    return " ".join(sorted(map(client_of, members)))


def node_of(member: str) -> str:
    """`athens` of `ann@athens`."""
    _client, _, node = member.rpartition("@")
    return node


def ms_since(at: float) -> float:
    return 1000 * (monotonic() - at)


def _printable(view: Mapping[str, set[str]]) -> dict[str, list[str]]:
    return {channel: sorted(members) for channel, members in sorted(view.items())}
