"""Rules add up, and the router applies them to packets."""

import pytest

from tests.chaos.router import BACKLOG_S, HELD_BACK_S, Direction
from tests.chaos.schedule import Rules, Shape, between


def test_rules_that_hold_at_once_add_up() -> None:
    ways = between("a", "b")
    one = Rules(shape=Shape(delay_s=0.1, loss=0.5, rate_bps=1e6), ways=ways)
    other = Rules(shape=Shape(delay_s=0.2, loss=0.5), ways=frozenset([("a", "b")]))
    assert Rules.of([one, other], ("b", "a")) == one.shape
    both = Rules.of([one, other], ("a", "b"))
    assert (both.delay_s, both.loss, both.rate_bps) == pytest.approx((0.3, 0.75, 1e6))


def shaped_direction(*shape: float) -> Direction:
    direction = Direction("7", "1>2")
    direction.shape = shape
    return direction


def test_router_loses_and_repeats_the_configured_share() -> None:
    direction = shaped_direction(0.0, 0.0, 0.3, 0.1, 0.0, 0.0)
    handed_on = [len(direction.due(100, float(n))) for n in range(10_000)]
    assert 0.28 < handed_on.count(0) / 10_000 < 0.32
    assert 0.06 < handed_on.count(2) / 10_000 < 0.08
    again = shaped_direction(0.0, 0.0, 0.3, 0.1, 0.0, 0.0)
    assert handed_on == [len(again.due(100, float(n))) for n in range(10_000)]


def test_router_reorders_frames_only_when_configured() -> None:
    delayed = shaped_direction(0.1, 0.05, 0.0, 0.0, 0.0, 0.0)
    dues = [delayed.due(100, n / 1000)[0] for n in range(1000)]
    assert dues == sorted(dues)
    assert all(0.1 <= due - n / 1000 <= 0.2 for n, due in enumerate(dues))
    swapping = shaped_direction(0.0, 0.0, 0.0, 0.0, 0.1, 0.0)
    late = [swapping.due(100, n / 1000)[0] - n / 1000 for n in range(1000)]
    assert 50 < sum(due == pytest.approx(HELD_BACK_S) for due in late) < 150


def test_narrow_link_delays_frames_and_drops_the_backlog() -> None:
    narrow = shaped_direction(0.0, 0.0, 0.0, 0.0, 0.0, 1e6)
    dues = [narrow.due(1250, 0.0) for _ in range(100)]  # 10 ms each
    passed = [due[0] for due in dues if due]
    assert passed[:3] == pytest.approx([0.01, 0.02, 0.03])
    assert max(passed) <= BACKLOG_S + 0.011
    assert dues[-1] == []
