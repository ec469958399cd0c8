"""The four parts of the tests, which can be run and judged alone."""

from typing import Final

import pytest

PARTS: Final = ("deterministic", "processes", "outside", "platforms")
WITHOUT_IO: Final = (
    "tests/chaos/test_schedule.py",
    "tests/coordination/test_election_rules.py",
    "tests/crdt/",
    "tests/fuzz/",
    "tests/histories/",
    "tests/protocol/",
    "tests/sim/",
)
ENUMERATED: Final = ("tests/robustness/test_bad_arguments.py", "tests/robustness/test_interrupts")
"""These use real nodes, but try every argument or place in turn."""
REAL_TIME: Final = ("test_interrupts_by_signals_at_random_moments",)


def part_of(item: pytest.Item) -> str:
    if item.nodeid.startswith("tests/project/containers/"):
        return "platforms"
    if item.get_closest_marker("outside"):
        return "outside"
    if item.name in REAL_TIME:
        return "processes"
    without_io = item.nodeid.startswith(WITHOUT_IO) and not item.get_closest_marker("net")
    return "deterministic" if without_io or item.nodeid.startswith(ENUMERATED) else "processes"
