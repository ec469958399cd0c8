"""Random worlds: at least 4 nodes, 200 operations and 5 faults each, checked at every step.

More run nightly; `python -m tests --nightly --scale N tests/sim` multiplies them.
"""

from typing import Final

import pytest

from crdtpubsub.sim import Fault, run_world
from crdtpubsub.sim.summary import RARE, RareWalks, Summary
from tests.conftest import NIGHTLY, scaled
from tests.sim.helpers import slow
from tests.sim.pinned import check_world

CHUNK: Final = 5
WORLDS: Final = 130
NIGHTLY_WORLDS: Final = scaled(150)

COUNTED: Final = range(80, 130)
"""The worlds among them whose paths are counted."""

WORLDS_PER_PATH_MIN: Final = 3
"""Minimum number of worlds that take each rare path; a single one is easily lost to a change."""


def _hold(seeds: range) -> list[Summary]:
    """Run these worlds; each must hold."""
    return [_holds(seed) for seed in seeds]


def _holds(seed: int) -> Summary:
    summary = check_world(seed, work=seed in COUNTED and seed % 2 == 0)  # its paths are the rarest
    assert summary.ops >= 200
    assert summary.nodes >= 4
    assert sum(summary.faults.values()) >= 5
    return summary


@pytest.mark.nightly
@pytest.mark.timeout(600)  # 50 worlds, on a machine that may be busy
def test_worlds_cover_every_rare_path_and_fault() -> None:
    """A path that never fires in a fixed block of worlds is a path that is not tested."""
    walks = RareWalks()
    faults: dict[str, int] = dict.fromkeys(Fault, 0)
    topologies: set[str] = set()
    for summary in _hold(COUNTED):
        walks.add(summary)
        for name, count in summary.faults.items():
            faults[name] += count
        topologies.add(summary.topology)
    assert [path for path in RARE if walks.worlds[path] < WORLDS_PER_PATH_MIN] == [], str(walks)
    assert [name for name, count in faults.items() if not count] == [], str(faults)
    assert topologies == {"mesh", "bridge", "tree"}


@pytest.mark.parametrize("seed", [*slow(0), 1, *slow(*range(2, COUNTED.start if NIGHTLY else 5))])
def test_worlds_hold(seed: int) -> None:
    _holds(seed)


@pytest.mark.parametrize("seed", [8, 16], ids=["queue groups", "sharded scope"])
def test_worlds_with_another_workload_hold(seed: int) -> None:
    check_world(seed)


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(WORLDS, WORLDS + NIGHTLY_WORLDS, CHUNK))
def test_more_worlds_hold(first: int) -> None:
    _hold(range(first, first + CHUNK))


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(0, max(1, NIGHTLY_WORLDS // 2), CHUNK))
def test_worlds_with_sharded_and_mixed_scopes_hold(first: int) -> None:
    for seed in range(first, first + CHUNK):
        check_world(seed, sharded=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 7, 13])
def test_worlds_with_every_kind_of_message_hold(seed):
    check_world(seed, work=True)


@pytest.mark.slow
def test_job_for_an_owner_that_forgot_the_publisher_is_unknown() -> None:
    check_world(847, work=True)


@pytest.mark.nightly
def test_holes_in_both_directions_cause_no_storm():
    check_world(112, work=True)


@pytest.mark.slow
def test_messages_for_a_purged_sharded_peer_do_not_wait_for_anti_entropy():
    check_world(124, work=True)


@pytest.mark.slow
def test_messages_that_overtake_a_welcome_are_resent():
    check_world(36, work=True)


@pytest.mark.slow
def test_late_frame_after_a_purge_repeats_no_message() -> None:
    check_world(3144)


@pytest.mark.slow
def test_partition_option_forces_a_partition() -> None:
    assert run_world(0, partition=True).faults[Fault.PARTITION] >= 1


@pytest.mark.slow
def test_sharded_publication_for_an_owner_that_forgot_the_publisher_is_unknown() -> None:
    check_world(1030, sharded=True)
