"""One seed gives one history."""

import os
import subprocess
import sys

import pytest

from tests.sim.worlds.edges import run_edges

CODE = """
from crdtpubsub.sim import run_world
for seed in (1, 2, 3):
    summary = run_world(seed)
    print(summary.digest, summary.steps, summary.converged, sorted(summary.counters.items()))
"""


@pytest.mark.nightly
def test_one_seed_gives_one_history_under_three_hash_seeds() -> None:
    told = {
        subprocess.run(
            [sys.executable, "-c", CODE],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for hash_seed in ("0", "1", "4242")
    }
    assert len(told) == 1
    assert "True" in told.pop()


@pytest.mark.slow
def test_seed_determines_its_history() -> None:
    assert run_edges(2).digest == run_edges(2).digest != run_edges(4).digest
