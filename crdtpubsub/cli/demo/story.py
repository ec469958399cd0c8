"""The steps of the demo, and the summary at the end.

No step waits for a fixed time: each ends when the nodes report the expected state.

`Stage` performs each action, and records what it should cause: the `members` of each channel, as
`client@node`; the messages that are `due`; and the `exits_due`, the notices to removed clients. Its
methods `see_...` wait until the nodes report just that, or raise `StepError`.

Each step fills a `record` with its measurements, which `--json` prints.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median
from typing import Final

from crdtpubsub._util.system import monotonic
from crdtpubsub.cli.demo.narrator import Narrator
from crdtpubsub.cli.demo.process import DemoCluster, ProcessFailedError
from crdtpubsub.cli.demo.stage import (
    NODES,
    PATIENCE_S,
    Stage,
    StepError,
    all_of,
    client_of,
    ms_since,
    node_of,
)

SIDES: Final = (("athens", "berlin", "cairo"), ("delhi", "essen"))
NEWCOMERS: Final = ("nia@cairo", "noa@essen")
"""They join during the cut, one on each side."""
VICTIM: Final = "cairo"
BURST: Final = 100  # messages that one node publishes in a row


class Story:
    """Runs the steps of the demo, once."""

    def __init__(self, cluster: DemoCluster, narrator: Narrator) -> None:
        self._stage = Stage(cluster, narrator)
        self._nodes = cluster.nodes
        self._network = cluster.network
        self._say = narrator.say
        self._began_at = monotonic()
        self._converged = False

    async def tell(self) -> bool:
        """Run all steps; return whether each ended as expected."""
        try:
            for step in (
                self._start, self._discover, self._join, self._publish, self._delete, self._kill,
                self._restart, self._cut, self._heal, self._agree, self._leave,
            ):  # fmt: skip
                await step()
        except (StepError, ProcessFailedError) as error:
            self._stage.problems.append(str(error))
        return self._sum_up()

    # ---------------------------------------------------------------- steps

    async def _start(self) -> None:
        with self._step("start", f"Start {len(NODES)} processes, each with a node") as record:
            for name in NODES:
                await self._stage.cluster.add(name)
            await all_of(self._stage.start_one(name) for name in NODES)
            record["pids"] = {name: self._nodes[name].pid for name in NODES}

    async def _discover(self) -> None:
        title = f"The nodes discover each other; each was given only the address of {NODES[0]}"
        with self._step("discover", title) as record:
            record["linked"] = await self._stage.see_links(NODES)

    async def _join(self) -> None:
        with self._step("join", "Clients join channels on their nodes") as record:
            began_at = monotonic()
            await all_of(self._stage.join_own(name) for name in NODES)
            record["visible_ms"] = await self._stage.see_members(NODES, since=began_at)
            record["views"] = self._stage.views(NODES)

    async def _publish(self) -> None:
        title = "Each node publishes a message, and all members receive it"
        with self._step("publish", title) as record:
            latencies = [await self._stage.publishes(name, "lobby") for name in NODES]
            record["latency_ms"] = round(median(latencies), 1)
            began_at = monotonic()
            await self._stage.publishes(NODES[0], "news", BURST)
            total = BURST * len(self._stage.members["news"])
            self._say(
                f"{NODES[0]} publishes {BURST} more; members receive {total}", ms=ms_since(began_at)
            )
            record |= self._deliveries()

    async def _delete(self) -> None:
        """Show that deleting a channel removes only the members that the deleting node has seen."""
        deleter = NODES[0]
        stranger = NODES[-1]
        title = f"{deleter} deletes channel games; {stranger} is cut off, where a client joins it"
        with self._step("delete", title) as record:
            others = [name for name in NODES if name != stranger]
            await self._network.cut(others, [stranger])
            await self._stage.joins("games", f"eli@{stranger}")
            self._say(f"eli joins games on {stranger}, which the other nodes cannot reach")
            record["ended"] = await self._stage.deletes(
                deleter, "games", unseen={f"eli@{stranger}"}
            )
            self._network.heal()
            began_at = monotonic()
            self._say(f"{stranger} is reachable again, and eli is still a member")
            record["visible_ms"] = await self._stage.see_members(NODES, since=began_at)
            await self._stage.see_exits(began_at)
            await self._stage.see_links(NODES)
            record |= {
                "survived": sorted(self._stage.members["games"]),
                "exits": self._stage.exits().total(),
            }

    async def _kill(self) -> None:
        with self._step("kill", f"Kill {VICTIM} with SIGKILL; its members disappear") as record:
            witnesses = [name for name in NODES if name != VICTIM]
            for members in self._stage.members.values():  # expect the victim's members to vanish
                members -= {member for member in members if node_of(member) == VICTIM}
            killed_at = await self._nodes[VICTIM].kill()
            self._say(f"process {self._nodes[VICTIM].pid} has ended")
            record["vanished_ms"] = await self._stage.see_members(witnesses, since=killed_at)
            record["views"] = self._stage.views(witnesses)

    async def _restart(self) -> None:
        title = f"Start {VICTIM} again, with the same name and port, as a new node"
        with self._step("restart", title) as record:
            old = self._nodes[VICTIM].node_id
            began_at = monotonic()
            await self._stage.start_one(VICTIM)
            await self._stage.join_own(VICTIM)
            await self._stage.see_links(NODES)
            record["back_ms"] = await self._stage.see_members(NODES, since=began_at)
            record["ghosts"] = self._stage.ghosts()  # listed members of the killed process
            record["another_life"] = self._nodes[VICTIM].node_id != old
            record["views"] = self._stage.views(NODES)

    async def _cut(self) -> None:
        halves = " | ".join(" ".join(side) for side in SIDES)
        with self._step("cut", f"Partition the network: {halves}") as record:
            cut_at = monotonic()
            await self._network.cut(*SIDES)
            for member in NEWCOMERS:
                await self._stage.joins("lobby", member)
                self._say(f"{client_of(member)} joins lobby on {node_of(member)}")
            noticed_ms: dict[str, float] = {}
            for side in SIDES:
                own_members = {  # each side must list only these
                    channel: {m for m in members if node_of(m) in side}
                    for channel, members in self._stage.members.items()
                }
                noticed_ms |= await self._stage.see_members(
                    side, since=cut_at, expected=own_members
                )
            record["noticed_ms"] = noticed_ms
            record["views"] = self._stage.views(NODES)
            for side in SIDES:
                await self._stage.publishes(side[0], "lobby", reach=side)
            record |= self._deliveries()

    async def _heal(self) -> None:
        title = "Heal the partition; each side receives the members and messages of the other"
        with self._step("heal", title) as record:
            healed_at = monotonic()
            self._network.heal()
            record["healed_ms"] = await self._stage.see_members(NODES, since=healed_at)
            record["held"] = await self._stage.see_held_messages(healed_at)
            await self._stage.see_links(NODES)
            record["views"] = self._stage.views(NODES)

    async def _agree(self) -> None:
        title = "Every message reaches all members again, and all nodes list the same members"
        with self._step("agree", title) as record:
            for name in NODES:
                await self._stage.publishes(name, "lobby")
            began_at = monotonic()
            await all_of(self._nodes[name].ask("converged") for name in NODES)
            self._say("all nodes have compared their memberships: equal", ms=ms_since(began_at))
            await self._stage.see_members(NODES)
            views = [self._stage.cluster.view(name) for name in NODES]
            self._converged = all(view == views[0] for view in views)
            record["views"] = self._stage.views(NODES)

    async def _leave(self) -> None:
        """Close all nodes. Only then is it certain that no message arrives twice."""
        with self._step("leave", "Close all nodes") as record:
            codes: dict[str, int] = {}
            try:
                async with asyncio.timeout(PATIENCE_S):
                    for name in NODES:
                        codes[name] = await self._nodes[name].leave()
            except TimeoutError:
                raise StepError("the end of all processes", list(NODES), codes) from None
            record["exit_codes"] = codes
            for node in self._nodes.values():
                if codes[node.name] or node.complaints:  # it has failed, or written to stderr
                    said = "\n".join(node.complaints)
                    raise ProcessFailedError(f"{node.name}: exit {codes[node.name]}, {said!r}")

    def _deliveries(self) -> dict[str, int]:
        return {"delivered": self._stage.arrived().total(), "expected": self._stage.due.total()}

    def _sum_up(self) -> bool:
        """Compare all arrivals with the expected ones, print the summary, and return its `ok`."""
        arrived = self._stage.arrived()
        exits = self._stage.exits()
        lost = self._stage.due - arrived
        duplicated = arrived - self._stage.due
        wrong_exits = (self._stage.exits_due - exits) + (exits - self._stage.exits_due)
        ghosts = self._stage.ghosts()
        for what, found in (
            ("lost messages", lost),
            ("unexpected or duplicate messages", duplicated),
            ("missing or unexpected exits", wrong_exits),
            ("members of ended processes", ghosts),
        ):
            if found:
                self._stage.problems.append(f"{what}: {sorted(found)[:5]}")
        if not self._converged:
            self._stage.problems.append("the nodes did not list the same members at the end")
        ok = not self._stage.problems
        self._stage.narrator.end(
            {
                "step": "summary",
                "ok": ok,
                "converged": self._converged,
                "nodes": len(self._nodes),
                "processes": self._stage.processes,
                "published": self._stage.published,
                "expected": self._stage.due.total(),
                "delivered": arrived.total(),
                "lost": lost.total(),
                "duplicated": duplicated.total(),
                "exits_expected": self._stage.exits_due.total(),
                "exits": exits.total(),
                "ghosts": len(ghosts),
                "seconds": round(monotonic() - self._began_at, 1),
                "problems": self._stage.problems,
            }
        )
        return ok

    @contextmanager
    def _step(self, name: str, title: str) -> Iterator[dict[str, object]]:
        """Announce a step, and yield its record. Print that at the end, also after a failure."""
        began_at = monotonic()
        record: dict[str, object] = {"step": name, "ok": True}
        self._stage.narrator.begin(title)
        failure: Exception | None = None
        try:
            yield record
        except (StepError, ProcessFailedError) as error:
            failure = error
            record |= {"ok": False, "error": str(error)}
            if isinstance(error, StepError):
                record |= {"expected": error.expected, "seen": error.seen}
        record["took_ms"] = round(ms_since(began_at))
        self._stage.narrator.end(record)
        if failure is not None:
            raise failure
