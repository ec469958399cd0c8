"""A slow reader slows three publishers and loses nothing, unless it stalls or lags behind a crowd.

Each node is a process with default settings. A message has 1 MiB, and a flood is thrice a queue.
"""

import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.support import waiting
from tests.support.processes.cluster import rss_bytes, suspend
from tests.support.processes.team import Team, running_team
from tests.support.processes.workers import Worker

pytestmark = [pytest.mark.net, pytest.mark.timeout(180)]

PROGRAM: Final = (Path(__file__).parents[1] / "pacing_program.py").read_text("utf-8")
PUBLISHERS: Final = ("camera0", "camera1", "camera2")
QUEUE: Final = 64
"""This many messages fill a default queue."""
FLOOD: Final = 64
"""The messages of each publisher."""
CRAWL_S: Final = 0.5
"""A reader that takes this long for a message needs longer for the floods than any wait here."""
SLOW_S: Final = 0.01
MIB: Final = 1024 * 1024

NIGHTLY_SETUPS: Final = [pytest.param(x, marks=pytest.mark.nightly) for x in ("seeds", "redis")]
each_setup = pytest.mark.parametrize("team", ["local", *NIGHTLY_SETUPS], indirect=True)
wait_until = partial(waiting.wait_until, timeout=50, poll_s=0.05)


@pytest.fixture
def team(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Team]:
    with running_team(tmp_path, getattr(request, "param", "local")) as running:
        yield running


def start_reader(team: Team, name: str, read_s: float | None, **options: object) -> Worker:
    """Without `read_s`, the reader stops after its first message."""
    reader = team.start(name, PROGRAM)
    reader.ask("subscribe", options)
    if read_s is not None:
        reader.ask("read_each_in", read_s)
    return reader


def start_floods(team: Team, count: int = FLOOD) -> list[Worker]:
    publishers = [team.start(name, PROGRAM) for name in PUBLISHERS]
    for publisher in publishers:
        publisher.ask("begin_flood", count)
    return publishers


def wait_until_paced(publishers: list[Worker]) -> None:
    wait_until(lambda: all(each.ask("counter", "waited_for_reader") for each in publishers))


def wait_until_finished(publishers: list[Worker]) -> None:
    wait_until(lambda: all(each.ask("has_finished") for each in publishers))


def read_to_the_end(reader: Worker, floods: int = 1) -> dict:
    """Return the reader's report, once each message is read or dropped."""
    reader.ask("read_each_in", 0)

    def has_read_all() -> bool:
        received = sum(map(len, reader.ask("report")["received"].values()))
        dropped = reader.ask("counter", "mailbox_dropped")
        return received + dropped == floods * FLOOD * len(PUBLISHERS)

    wait_until(has_read_all, lambda: str(reader.ask("report")))
    return reader.ask("report")


def assert_nothing_lost(reader: Worker) -> None:
    everything = {name: [*range(FLOOD)] for name in PUBLISHERS}
    assert read_to_the_end(reader) == {"received": everything, "gaps": 0}


def assert_loss_reported(reader: Worker) -> dict:
    report = read_to_the_end(reader)
    assert reader.ask("counter", "mailbox_dropped") > 0
    assert report["gaps"] > 0
    assert all(numbers == sorted({*numbers}) for numbers in report["received"].values())
    return report


@each_setup
def test_slow_reader_loses_nothing(team: Team) -> None:
    reader = start_reader(team, "slow", CRAWL_S)
    publishers = start_floods(team)
    wait_until_paced(publishers)
    reader.ask("read_each_in", SLOW_S)
    wait_until_finished(publishers)
    assert_nothing_lost(reader)
    assert team.warnings() == []


@pytest.mark.nightly
@each_setup
def test_reader_that_recovers_from_a_pause_loses_nothing(team: Team) -> None:
    reader = start_reader(team, "pausing", read_s=None)
    publishers = start_floods(team)
    wait_until_paced(publishers)
    wait_until(lambda: reader.ask("pending") > QUEUE * 3 // 4)
    time.sleep(3)  # the rest of the pause
    assert not all(each.ask("has_finished") for each in publishers)
    reader.ask("read_each_in", 0)
    wait_until_finished(publishers)
    assert_nothing_lost(reader)


@pytest.mark.nightly
@each_setup
def test_slow_reader_whose_process_is_suspended_loses_nothing(team: Team) -> None:
    reader = start_reader(team, "suspended", CRAWL_S)
    publishers = start_floods(team)
    wait_until_paced(publishers)
    suspend(reader.pid)
    time.sleep(6)  # its peers hide it meanwhile
    reader.signal(signal.SIGCONT)
    reader.ask("read_each_in", SLOW_S)
    wait_until_finished(publishers)
    assert read_to_the_end(reader)["received"] == {name: [*range(FLOOD)] for name in PUBLISHERS}


@pytest.mark.nightly
@each_setup
def test_stalled_reader_stops_pacing_until_it_reads_again(team: Team) -> None:
    team.config["resume_s"] = resume_s = 5
    stalled = start_reader(team, "stalled", read_s=None)
    healthy = start_reader(team, "healthy", 0)
    publishers = [team.start(name, PROGRAM) for name in PUBLISHERS]
    began_at = time.monotonic()
    for publisher in publishers:
        publisher.ask("begin_flood", FLOOD)
    wait_until_finished(publishers)
    assert time.monotonic() - began_at > resume_s
    assert stalled.ask("pending") <= QUEUE
    assert_nothing_lost(healthy)
    before = assert_loss_reported(stalled)

    stalled.ask("read_each_in", 3 * SLOW_S)
    for publisher in publishers:
        publisher.ask("begin_flood", FLOOD)
    wait_until_finished(publishers)
    second_flood = [*range(FLOOD, 2 * FLOOD)]
    received = {name: before["received"].get(name, []) + second_flood for name in PUBLISHERS}
    assert read_to_the_end(stalled, floods=2) == {"received": received, "gaps": before["gaps"]}


@pytest.mark.slow
def test_stalled_reader_costs_bounded_memory(team: Team) -> None:
    team.config["resume_s"] = 2
    stalled = start_reader(team, "stalled", read_s=None)
    publisher = team.start("camera", PROGRAM)
    before = {each: rss_bytes(each, peak=True) for each in (stalled, publisher)}
    publisher.ask("begin_flood", 5 * QUEUE)
    wait_until_finished([publisher])
    grown_mib = {each: (rss_bytes(each, peak=True) - before[each]) / MIB for each in before}
    slack_mib = 24  # for the allocator, and the frames inside ZeroMQ
    assert grown_mib[stalled] <= QUEUE + slack_mib
    assert grown_mib[publisher] <= 16 + slack_mib


@pytest.mark.nightly
@each_setup
def test_straggler_does_not_hold_up_a_crowd(team: Team) -> None:
    crowd = [start_reader(team, f"quick{number}", 0) for number in range(3)]
    straggler = start_reader(team, "straggler", 4 * CRAWL_S)
    wait_until_finished(start_floods(team))
    for reader in crowd:
        assert_nothing_lost(reader)
    assert_loss_reported(straggler)


@pytest.mark.nightly
def test_straggler_that_asks_to_wait_paces_a_crowd(team: Team) -> None:
    crowd = [start_reader(team, f"quick{number}", 0) for number in range(3)]
    straggler = start_reader(team, "straggler", 10 * SLOW_S, overflow="wait")
    wait_until_finished(start_floods(team))
    for reader in (*crowd, straggler):
        assert_nothing_lost(reader)


@pytest.mark.nightly
def test_throttled_warning_names_the_slow_reader(team: Team) -> None:
    start_reader(team, "projector", CRAWL_S / 2)
    publishers = start_floods(team, count=10 * FLOOD)
    wait_until(lambda: all(each.ask("counter", "slow_reader") >= 2 for each in publishers))
    warnings = team.warnings()
    assert len(warnings) == len(publishers), warnings
    for warning in warnings:
        assert "client 'viewer' of projector has slowed channel 'frames' for 15 s" in warning
