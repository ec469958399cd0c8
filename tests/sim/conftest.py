"""Fixtures of the simulator's tests."""

from tests.sim.pinned import pinned  # noqa: F401
