"""Chaos for some seconds, and nightly for longer: no lost or phantom members, no silent loss."""

import json

import pytest

from tests.chaos.__main__ import chaos
from tests.chaos.history import History
from tests.chaos.mesh import Mesh
from tests.chaos.netns import missing
from tests.chaos.planted import PLANTED
from tests.chaos.run import Run, judge
from tests.chaos.schedule import Rules, Step, between
from tests.conftest import scaled
from tests.support.coroutines import async_test

pytestmark = [pytest.mark.net]


def holds(transport: str, *, seed: int, seconds: float) -> None:
    verdict = chaos(seed=seed, seconds=seconds, transport=transport)
    print(json.dumps(verdict.as_dict()))
    assert verdict.valid, verdict.as_dict()["why"]
    assert verdict.faults.total() >= 5
    assert verdict.operations.total() >= 200
    assert verdict.gaps.delivered >= 200


@pytest.mark.nightly
@pytest.mark.timeout(120)
def test_chaos_by_proxies() -> None:
    holds("proxy", seed=7, seconds=10.0)


@pytest.mark.nightly
@pytest.mark.timeout(120)
def test_chaos_in_namespaces() -> None:
    if (why := missing()) is not None:
        pytest.skip(f"no network namespaces: {why}")
    holds("netns", seed=13, seconds=12.0)


@pytest.mark.nightly
@async_test
async def test_planted_bugs_show_as_silent_losses() -> None:
    """All nodes lose messages in a partition. The checker blames those with a bug, and no other."""
    names = ["healthy", *(f"bug{number}" for number in range(len(PLANTED)))]
    history = History()
    async with Mesh(names) as arena:
        run = Run(arena, history, seed=1, kinds=(), config={"resume_s": 0.1})
        await run.start()
        faulty = [arena.processes[name] for name in names[1:]]
        for process, bug in zip(faulty, PLANTED, strict=True):
            await process.ask("plant", bug=bug)
        rules = Rules(reject=between(names[:1], names[1:]))
        await run.inject([[Step(0.2, "reject_halves", ("healthy",), 1.0, rules)], []], 1.2)
    verdict = judge(history.entries).gaps
    assert verdict.blamed == {process.id for process in faulty}, verdict.why
    assert verdict.signalled > 0


@pytest.mark.nightly
@pytest.mark.timeout(300 + scaled(60))
@pytest.mark.parametrize("transport", ["netns", "proxy"])
def test_long_chaos(transport: str) -> None:
    if transport == "netns" and (why := missing()) is not None:
        pytest.skip(f"no network namespaces: {why}")
    holds(transport, seed=7, seconds=max(20, scaled(60)))
