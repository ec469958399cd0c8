"""Set-ups and assertions for single faults in an arena."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from tests.chaos.arena import Arena
from tests.chaos.mesh import Mesh
from tests.chaos.netns import Namespaces, missing
from tests.chaos.streaming import MODULE
from tests.support.processes.cluster import Process, equals

QUICK: Final = {"suspicion_mult": 1.0, "suspicion_max_mult": 1.0}
"""A silent peer is hidden after about a second, and `close` gives it up sooner."""


async def visibility_changes(processes: Sequence[Process]) -> list[str]:
    """Who was shown or hidden at whom since the last time."""
    cluster = processes[0].cluster
    names = {process.id: process.name for process in cluster.processes.values()}
    return [
        f"{process.name} has {names.get(node_id, node_id)} {what}"
        for process in processes
        for _, node_id, what in await process.ask("moves")
    ]


async def listed(process: Process) -> set[int]:
    """The numbers of the memberships that it lists."""
    said = await process.ask("look", channels=["room"])
    return {number for _, _, _, number in said["listed"]}


def streaming_arena(names: Sequence[str]) -> Arena:
    """Return an arena of these children: in network namespaces, or else behind proxies."""
    arena = Mesh(names) if missing() else Namespaces(names, wiring="veth")
    arena.module = MODULE
    return arena


async def subscribed(processes: Sequence[Process]) -> None:
    for process in processes:
        await process.ask("listen", channels=["room"])
    for process in processes:
        await process.ask("wait_for", channel="room", count=len(processes), timeout=20)


async def heard(process: Process, what: str) -> Any:
    return (await process.ask("heard"))[what]


async def assert_read_all(process: Process, published: Mapping[str, int]) -> None:
    """Assert that the process reads each of these messages once and in order."""
    await equals(partial(heard, process, "next"), published, timeout=60.0)
    assert await heard(process, "jumps") == []
