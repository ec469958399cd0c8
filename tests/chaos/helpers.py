"""Set-ups and assertions for single faults in an arena."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import pytest

from tests.chaos.arena import Arena
from tests.chaos.mesh import Mesh
from tests.chaos.netns import Namespaces, missing
from tests.support.processes.cluster import Process, equals

QUICK: Final = {"suspicion_mult": 1.0, "suspicion_max_mult": 1.0}
"""A silent peer is hidden after about a second, and `close` gives it up sooner."""
NEEDS_NAMESPACES: Final = [
    pytest.mark.root,
    pytest.mark.skipif(bool(missing()), reason=f"no network namespaces: {missing()}"),
]


async def record_hidden_peers(processes: Sequence[Process]) -> None:
    for process in processes:
        await process.ask("record_hidden_peers")


async def assert_nobody_was_hidden(processes: Sequence[Process]) -> None:
    for process in processes:
        assert await process.ask("hidden_peers") == [], process.name


async def assert_all_list(processes: Sequence[Process], clients: set[str]) -> None:
    for process in processes:
        await equals(partial(process.clients, "room"), clients, timeout=60)


def best_arena(names: Sequence[str]) -> Arena:
    """Return an arena in network namespaces, or without root one behind proxies."""
    return Mesh(names) if missing() else Namespaces(names, wiring="veth")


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
