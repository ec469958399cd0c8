"""Random worlds of each kind keep the guarantees.

`python -m tests --nightly --scale N tests/sim` multiplies the number of nightly seeds.
"""

import pytest

from crdtpubsub.sim import Fault, run_world
from crdtpubsub.sim.summary import RARE, RareWalks
from tests.sim.helpers import seeds
from tests.sim.pinned import check_world
from tests.sim.random_worlds import WORLDS

SEEDS = {
    "members": seeds(2, nightly=25),
    "sharded": seeds(1, nightly=15),
    "work": seeds(1, nightly=10),
    "defaults": seeds(1, nightly=10),
    "pipes": seeds(1, nightly=15),
    "broker": seeds(1, nightly=15),
    "edges": seeds(4, nightly=80),
    "removals": seeds(2, nightly=40),
    "jobs": seeds(2, nightly=20),
    "readers": seeds(2, nightly=20),
    "lasting": seeds(2, nightly=40),
    "churn": seeds(1, nightly=6),
    "tokens": seeds(1, nightly=6),
    "overload": seeds(1, nightly=25),
    "restarts": seeds(3, nightly=30),
    "subscriptions": seeds(3, nightly=24),
    "piped-subscriptions": seeds(3, nightly=24),
}

COUNTED = range(80, 130)
"""The worlds whose paths are counted."""

WORLDS_PER_PATH_MIN = 3
"""Minimum number of worlds that take each rare path; a single one is easily lost to a change."""


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [(x, seed) for x in WORLDS for seed in SEEDS[x]])
def test_random_world_holds(kind, seed):
    WORLDS[kind](seed)


@pytest.mark.parametrize("seed", [8, 16], ids=["queue groups", "sharded scope"])
def test_short_world_with_another_workload_holds(seed):
    check_world(seed)


@pytest.mark.nightly
@pytest.mark.timeout(600)  # 50 worlds, on a machine that may be busy
def test_worlds_cover_every_rare_path_and_fault() -> None:
    """A path that never fires in a fixed block of worlds is a path that is not tested."""
    walks = RareWalks()
    faults: dict[str, int] = dict.fromkeys(Fault, 0)
    topologies: set[str] = set()
    for seed in COUNTED:
        summary = check_world(seed, work=seed % 2 == 0)  # the paths of work are the rarest
        assert summary.ops >= 200
        assert summary.nodes >= 4
        assert sum(summary.faults.values()) >= 5
        walks.add(summary)
        for name, count in summary.faults.items():
            faults[name] += count
        topologies.add(summary.topology)
    assert [path for path in RARE if walks.worlds[path] < WORLDS_PER_PATH_MIN] == [], str(walks)
    assert [name for name, count in faults.items() if not count] == [], str(faults)
    assert topologies == {"mesh", "bridge", "tree"}


@pytest.mark.slow
def test_partition_option_forces_a_partition() -> None:
    assert run_world(0, partition=True).faults[Fault.PARTITION] >= 1
