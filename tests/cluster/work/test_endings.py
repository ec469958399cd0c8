"""No job is lost when its worker or publisher ends. A direct message is read once, or reported.

The simulator has the whole matrix.
"""

from dataclasses import replace
from itertools import product
from typing import Final

import pytest

from tests.cluster.endings import JOB_KINDS, RETURNED, UNREAD, Account, Crew, count_in

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(240)]

SETUPS: Final = ("seeds", "redis", "local", "sharded seeds", "sharded redis")
UNSUBSCRIBES: Final = ("close", "leave", "scope", "exit", "node")
"""The worker reads its queue to the end. With `exit`, it closes its subscription first, and its
process exits right after the last job. `node` closes the node without a drain."""


def cells(kinds: tuple[str, ...], endings: tuple[str, ...], *daily: str) -> pytest.MarkDecorator:
    """Cross the setups, kinds and endings. Only the `daily` cells run outside the nightly run."""
    found = {" ".join(cell): cell for cell in product(SETUPS, kinds, endings)}
    assert {*daily} <= found.keys()
    marks = {name: () if name in daily else pytest.mark.nightly for name in found}
    params = [pytest.param(*cell, id=name, marks=marks[name]) for name, cell in found.items()]
    return pytest.mark.parametrize(("setup", "kind", "ending"), params)


@pytest.fixture
def crew(setup: str, tmp_path) -> Crew:
    return Crew(tmp_path, setup.removeprefix("sharded "), is_sharded="sharded" in setup)


def assert_silent_and_complete(account: Account, stopped_max: int = 0) -> None:
    """`stopped_max` is the number of jobs that may have been running when their node closed."""
    assert account.missing == 0
    assert account.interrupted <= account.repeated
    assert len(account.repeated - account.interrupted) <= stopped_max
    assert account.lost == {}
    assert account.publisher_log == account.worker_log == account.flush_errors == []


def has_moves(account: Account) -> bool:
    return account.counters["jobs_refused"] + account.counters["jobs_recalled"] > 0


@cells(
    JOB_KINDS,
    UNSUBSCRIBES,
    *("seeds job close", "seeds job leave", "seeds job scope", "seeds job exit"),
    *("redis job close", "redis job exit", "redis job node", "sharded seeds job close"),
    *("local job exit", "seeds keyed close", "redis keyed exit", "sharded redis keyed scope"),
)
def test_jobs_on_their_way_move_to_the_other_worker(crew, kind, ending):
    account = crew.run(kind, ending, until=has_moves)
    assert_silent_and_complete(account, stopped_max=account.rounds if ending == "node" else 0)


@cells(
    JOB_KINDS,
    ("block", "collected", "raise"),
    *("seeds job block", "redis job collected", "seeds keyed raise"),
)
def test_unread_and_failed_jobs_of_a_block_move_to_the_other_worker(crew, kind, ending):
    """The worker's subscription is collected, or else it remains until the process exits."""
    assert_silent_and_complete(crew.run(kind, ending))


@cells(JOB_KINDS, ("kill",), "seeds job kill")
def test_jobs_of_a_killed_worker_move_to_the_other_one(crew, kind, ending):
    account = crew.run(kind, ending)
    assert account.missing == 0
    assert account.interrupted <= account.repeated
    assert account.lost == {}


@pytest.mark.parametrize("publisher_ending", ["exit", "drain"])
@cells(JOB_KINDS, ("block", "raise"), "seeds job raise", "sharded redis keyed block")
def test_jobs_outlive_their_publisher_and_their_only_worker(crew, kind, ending, publisher_ending):
    assert_silent_and_complete(crew.run_without_publisher(kind, publisher_ending, ending))


@pytest.mark.parametrize(("publisher_ending", "ending"), [("kill", "block"), ("exit", "kill")])
@pytest.mark.parametrize("kind", JOB_KINDS)
@pytest.mark.parametrize(
    "setup", ["seeds", *[pytest.param(x, marks=pytest.mark.nightly) for x in SETUPS[1:]]]
)
def test_one_kill_loses_no_job_that_had_left_its_publisher(crew, kind, ending, publisher_ending):
    assert crew.run_without_publisher(kind, publisher_ending, ending).missing == 0


@cells(JOB_KINDS, ("drain",), "seeds keyed drain")
def test_draining_worker_gets_what_is_on_its_way(crew, kind, ending):
    assert_silent_and_complete(crew.run(kind, ending))


@cells(("address",), ("leave",))
def test_client_that_has_left_its_channel_still_gets_direct_messages(crew, kind, ending):
    assert_silent_and_complete(crew.run(kind, ending))


@cells(
    ("member", "address"),
    tuple(ending for ending in UNSUBSCRIBES if ending != "leave"),
    *("seeds address close", "seeds member node", "redis address scope"),
)
def test_message_that_cannot_move_is_reported_with_the_exact_count(crew, kind, ending):
    assert_reported_exactly(crew.run(kind, ending, until=has_returns))


@cells(("member",), ("leave",), "redis member leave")
def test_message_for_a_member_that_has_left_is_reported_with_the_exact_count(crew, kind, ending):
    assert_reported_exactly(crew.run(kind, ending, until=has_returns))


@cells(("member", "address"), ("drain",))
def test_send_to_a_drained_worker_is_reported_with_the_exact_count(crew, kind, ending):
    assert_reported_exactly(crew.run(kind, ending, until=has_returns))


def has_returns(account: Account) -> bool:
    return account.counters["publications_returned"] > 0


def assert_reported_exactly(account: Account) -> None:
    refused = account.counters["publications_refused"]  # each a `send` to a node that had closed
    assert not account.repeated
    assert account.lost == {"returned": account.missing + refused}
    assert account.counters["publications_returned"] == account.missing
    assert count_in(account.publisher_log, RETURNED) == account.missing + refused
    assert account.worker_log == []


@cells(("member", "address"), ("block", "collected"), "seeds address collected")
def test_block_that_ends_logs_the_number_of_its_unread_messages(crew, kind, ending):
    account = crew.run(kind, ending)
    unread = count_in(account.worker_log, UNREAD)
    returned = count_in(account.publisher_log, RETURNED)
    assert unread > 0
    assert unread + returned == account.missing
    assert account.lost == ({"returned": returned} if returned else {})
    assert not account.repeated


# ---------------------------------------------------------------- workers with a prefetch


def prefetches(*pairs: tuple[int | None, int | None]) -> pytest.MarkDecorator:
    """Run a test with each pair: the prefetch of the worker that ends, and that of the other."""
    return pytest.mark.parametrize(("leaver", "stayer"), pairs)


def with_prefetch(crew: Crew, leaver: int | None, stayer: int | None) -> Crew:
    return replace(crew, leaver_prefetch=leaver, stayer_prefetch=stayer)


@prefetches((0, 0), (3, 3), (0, None), (None, 0))
@cells(
    ("job",),
    (*UNSUBSCRIBES, "drain", "removed"),
    *("seeds job close", "seeds job removed", "redis job exit", "sharded seeds job drain"),
)
def test_jobs_for_workers_with_a_prefetch_are_all_read(crew, kind, ending, leaver, stayer):
    account = with_prefetch(crew, leaver, stayer).run(kind, ending)
    assert_silent_and_complete(account, stopped_max=1 if ending == "node" else 0)
    assert account.counters["jobs_waiting"] == 0


@prefetches((0, 0))
@cells(("member", "address"), ("close", "node"), "seeds member close")
def test_prefetch_does_not_hold_a_message_that_cannot_move(crew, kind, ending, leaver, stayer):
    account = with_prefetch(crew, leaver, stayer).run(kind, ending, until=has_returns)
    assert_reported_exactly(account)


@prefetches((0, 0), (3, 0))
@cells(JOB_KINDS, ("block", "collected", "raise"), "seeds job block", "seeds keyed raise")
def test_block_that_ends_gives_its_prefetch_back(crew, kind, ending, leaver, stayer):
    assert_silent_and_complete(with_prefetch(crew, leaver, stayer).run(kind, ending))
