"""Mutation tests for confirmed delivery: a storm or a scenario must detect each bug."""

import pytest

from tests.sim.confirmed import storm
from tests.sim.confirmed_bugs import (
    late_frames_delivered,
    new_link_reported_as_delivery,
    received_count_forgotten_with_the_link,
    resent_flag_ignored,
    resent_in_reverse,
    unanswered_message_called_refused,
)
from tests.sim.pinned import Plant, cases


def check_storm(seed: int) -> None:
    failure = storm(seed, messages=60).failure()
    if failure:
        raise AssertionError(failure)


PLANTS = (
    (received_count_forgotten_with_the_link, "duplicated"),
    (resent_flag_ignored, "duplicated"),
    (late_frames_delivered, "duplicated"),
    (new_link_reported_as_delivery, "lost"),
    (unanswered_message_called_refused, "unexpected"),
    (resent_in_reverse, "out of order"),
)


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTS))
def test_planted_bug_is_noticed_by_a_storm(plant: Plant, failure: str, pinned) -> None:
    pinned(plant, check_storm, failure)
