"""Grace periods in an election with a candidate of release 0.2.0, which has none."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.cluster.remote import Remote
from tests.support.nodes import wait_until
from tests.support.ports import free_port
from tests.support.releases import ROOT, unpack_release

pytestmark = [pytest.mark.net, pytest.mark.nightly]

Start = Callable[[str], Remote]
LEADS = "elections['cron'].is_leader"
ROLES = "sorted(member.meta[0] for member in node.members('election:cron'))"


@pytest.fixture
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    """Start a candidate, `old` or `new`. A new one has a grace period that outlasts the test."""
    packages = {"old": unpack_release("c2cf8e1", tmp_path_factory), "new": ROOT}
    seeds: list[str] = []

    def start(version: str) -> Remote:
        port = free_port()
        seeds.append(f"tcp://127.0.0.1:{port}")
        worker = stack.enter_context(Remote(f"{version}-{port}", packages[version]))
        worker.start(bind=seeds[-1], seeds=seeds)
        assert worker.ask("elect('cron'" + (", grace_s=600)" if version == "new" else ")")) is None
        return worker

    with ExitStack() as stack:
        yield start


def start_in_turn(start: Start, *versions: str) -> list[Remote]:
    workers: list[Remote] = []
    for version in versions:
        workers.append(start(version))
        roles = ["leading"] + ["standby"] * (len(workers) - 1)
        wait_until(lambda roles=roles: all(x.ask(ROLES) == roles for x in workers), timeout=60)
    return workers


@pytest.mark.parametrize("versions", ["new old", "old new", "new new old"])
def test_old_candidate_suspends_the_grace_period(versions: str, start: Start) -> None:
    leader, *others = start_in_turn(start, *versions.split())
    if len(others) > 1:  # the leader names the old candidate
        votes = "[x.meta[1] for x in node.members('election:cron') if x.meta[0] == 'leading']"
        wait_until(lambda: others[0].ask(votes) != [""], timeout=60)
    with leader.paused():
        leader.send_command(LEADS)
        wait_until(lambda: any(x.ask(LEADS) for x in others), timeout=60)
    assert leader.answer() is False


def test_old_candidate_that_starts_during_the_pause_gets_no_vote(start: Start) -> None:
    leader, standby = start_in_turn(start, "new", "new")
    leader.signal(signal.SIGSTOP)
    wait_until(lambda: standby.ask(ROLES) == ["standby"], timeout=60)
    old = start("old")
    wait_until(lambda: old.ask(ROLES) in (["standby"] * 2, ["claiming", "standby"]), timeout=60)
    time.sleep(2)  # the rest of the pause, in which they could elect
    assert (old.ask(LEADS), standby.ask(LEADS)) == (False, False)
    leader.kill()
    wait_until(lambda: old.ask(LEADS) or standby.ask(LEADS), timeout=60)


def test_grace_period_begins_when_the_last_old_candidate_is_dead(start: Start) -> None:
    leader, standby, old = start_in_turn(start, "new", "new", "old")
    old.kill()
    limiter = "elections['cron'].leader.meta[1]"
    wait_until(lambda: len(leader.ask(ROLES)) == 2 and not leader.ask(limiter), timeout=60)
    leader.signal(signal.SIGSTOP)
    wait_until(lambda: standby.ask(ROLES) == ["standby"], timeout=60)
    leader.signal(signal.SIGCONT)
    wait_until(lambda: standby.ask(ROLES) == ["leading", "standby"], timeout=60)
    assert (leader.ask(LEADS), standby.ask(LEADS)) == (True, False)


def test_failed_leader_yields_to_an_old_candidate(start: Start) -> None:
    leader, old = start_in_turn(start, "new", "old")
    assert leader.ask("elections['cron'].run(lambda: node.join('', None))").startswith("Config")
    wait_until(lambda: old.ask(LEADS), timeout=60)
