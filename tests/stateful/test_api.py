"""Random sequences of all public operations, on three real nodes, agree with a plain model."""

from collections import Counter
from functools import partial, partialmethod
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.errors import Flaky
from hypothesis.stateful import run_state_machine_as_test

from crdtpubsub import CrdtPubSubError
from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from tests.conftest import scaled
from tests.stateful.machine import KINDS, RULES, Machine

pytestmark = [pytest.mark.net, pytest.mark.slow]


def explore(kind: str, examples: int, steps: int, fixed_seed: int | None = None) -> Counter[str]:
    """Run random sequences, and return how often each rule was applied."""
    reached: Counter[str] = Counter()
    machine = partial(Machine, kind, reached)
    options = settings(
        max_examples=examples,
        stateful_step_count=steps,
        phases=[Phase.generate],  # shrinking starts hundreds of clusters, and outlasts a test
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(
        machine if fixed_seed is None else seed(fixed_seed)(machine), settings=options
    )
    return reached


def test_seeded_sequences_agree_with_the_model_and_reach_every_rule() -> None:
    """Another release of Hypothesis draws other sequences, which may need a second round."""
    reached: Counter[str] = Counter()
    for number in range(3):
        for kind in KINDS:
            reached += explore(
                kind, examples=4, steps=50, fixed_seed=3 * number + KINDS.index(kind)
            )
        if not (missed := [name for name in RULES if not reached[name]]):
            break
    assert missed == []


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_new_and_longer_sequences_agree_with_the_model(kind: str) -> None:
    assert explore(kind, examples=scaled(25), steps=80)


def _at_once(*_: Any) -> Any:
    yield from ()


PLANTED: Final = {
    "synced does not wait": ("crdtpubsub._api.scope_base.seen_by_all", _at_once),
    "changes of other nodes leave routes stale": (
        "crdtpubsub._protocol.engine.messaging.routes.Router.on_change",
        lambda *_: None,
    ),
    "keys ignore queue groups": (
        "crdtpubsub._protocol.engine.messaging.routes.Router._eligible_for_keys",
        lambda router, channel, _group, _hidden: router.all_members(channel),
    ),
    "a closed scope sends no exits": (
        "crdtpubsub._protocol.engine.replication.writer.LocalWriter.close_scope",
        partialmethod(LocalWriter.close_scope, exits=False),
    ),
}


@pytest.mark.nightly
@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_caught(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*PLANTED[bug])
    with pytest.raises((AssertionError, CrdtPubSubError, Flaky)):
        explore("mixed", examples=50, steps=50, fixed_seed=1)
