"""The set-full checker over simulated worlds; more of them nightly."""

from contextlib import ExitStack
from typing import Final
from unittest.mock import patch

import pytest

from crdtpubsub.sim import World, run_world
from crdtpubsub.sim.checks import Checks
from tests.chaos.worlds import judge_world, judge_worlds
from tests.conftest import NIGHTLY, scaled
from tests.crdt.planted import PLANTED
from tests.sim.helpers import slow
from tests.sim.pinned import pinned  # noqa: F401

CAUGHT: Final = {
    "a LIVE asserts beyond what was seen": "lost",
    "a LIVE ends what lies beyond its ranges": "lost",
    "a seq is used again after its removal": "resurrected",
    "a delta claims wider ranges than its sender has seen": "lost",
    "a removal ends dots that were never observed": "resurrected",
    "a removal goes by the key and does not compare the seq": "lost",
    "a slice claims the ranges of the whole": "lost",
    "an entry is dropped from a slice": "lost",
    "an update is a new seq": "lost",
    "of two seqs of one client the smaller stays": "lost",
    "the context is ignored on insert": "resurrected",
}
"""Planted bugs that show in calls and reads, and as what."""


def without_the_simulators_checks() -> ExitStack:
    """Nobody but the set-full checker looks."""
    blind = ExitStack()
    for what in ("after", "final", "fail"):
        blind.enter_context(patch.object(Checks, what, lambda *_args, **_more: None))

    def wait(self: World, _within: float) -> float:
        self.run_for(15.0)
        return 15.0

    blind.enter_context(patch.object(World, "run_until_quiet", wait))
    return blind


@pytest.mark.slow
def test_checker_alone_accepts_a_world_without_a_planted_bug() -> None:
    with without_the_simulators_checks():
        assert judge_world(1).valid


@pytest.mark.nightly
@pytest.mark.parametrize("story", CAUGHT)
def test_a_planted_bug_shows_in_calls_and_reads(story: str, pinned) -> None:  # noqa: F811
    def run(seed: int) -> None:
        with without_the_simulators_checks():
            verdict = judge_world(seed).verdict
        assert verdict.valid or not getattr(verdict, CAUGHT[story]), "the checker objects"

    def is_valid_without_the_bug(seed: int) -> bool:
        with without_the_simulators_checks():
            return judge_world(seed).valid

    seeds = filter(is_valid_without_the_bug, range(300))
    pinned(lambda _: PLANTED[story](), run, "the checker objects", seeds=seeds)


@pytest.mark.parametrize("seed", [1, *slow(*range(2, 9 if NIGHTLY else 5))])
def test_worlds_have_no_lost_resurrected_or_phantom_members(seed: int) -> None:
    judged = judge_world(seed)
    assert judged.valid, (judged.verdict.why, judged.summary.failure)
    assert judged.verdict.stable > 10
    assert judged.verdict.reads > 100


@pytest.mark.slow
def test_recording_a_simulation_does_not_change_it() -> None:
    assert judge_world(5).summary.digest == run_world(5).digest


@pytest.mark.nightly
@pytest.mark.timeout(0)
def test_many_worlds() -> None:
    totals = judge_worlds(1, scaled(40), jobs=2)
    print(totals)
    assert totals["invalid"] == 0, totals["why"]
