"""Fixtures of the simulator's tests."""

import gc

import pytest

from tests.sim.pinned import pinned  # noqa: F401


@pytest.fixture(autouse=True)
def _rare_collections():
    """A world allocates many objects, and few become cyclic garbage before it ends."""
    thresholds = gc.get_threshold()
    gc.set_threshold(50_000, *thresholds[1:])
    yield
    gc.set_threshold(*thresholds)
