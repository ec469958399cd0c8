"""A message whose receiver ends is read once, or reported. The simulator has the whole matrix."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Final

import pytest

from tests.cluster.endings import RETURNED, UNREAD, Account, Crew, count_in

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]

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


def assert_silent_and_complete(account: Account) -> None:
    assert account.missing == 0
    assert account.lost == {}
    assert account.publisher_log == account.worker_log == account.flush_errors == []


@cells(
    ("job",),
    UNSUBSCRIBES,
    *("seeds job close", "seeds job leave", "seeds job scope", "seeds job exit"),
    *("redis job close", "redis job exit", "redis job node", "sharded seeds job close"),
    "local job exit",
)
def test_jobs_on_their_way_move_to_the_other_worker(crew, kind, ending):
    account = crew.run(kind, ending, until=lambda so_far: so_far.counters["jobs_rerouted"])
    assert_silent_and_complete(account)


@cells(("job", "keyed"), ("drain",), "seeds keyed drain")
def test_draining_worker_gets_what_is_on_its_way(crew, kind, ending):
    assert_silent_and_complete(crew.run(kind, ending))


@cells(("address",), ("leave",))
def test_client_that_has_left_its_channel_still_gets_direct_messages(crew, kind, ending):
    assert_silent_and_complete(crew.run(kind, ending))


@cells(
    ("keyed", "member", "address"),
    tuple(ending for ending in UNSUBSCRIBES if ending != "leave"),
    *("seeds keyed close", "seeds address close", "seeds member node"),
    *("redis keyed exit", "redis address scope", "sharded redis keyed scope"),
)
def test_message_that_cannot_move_is_reported_with_the_exact_count(crew, kind, ending):
    assert_reported_exactly(crew.run(kind, ending, until=has_returns))


@cells(("keyed", "member"), ("leave",), "redis member leave")
def test_message_for_a_member_that_has_left_is_reported_with_the_exact_count(crew, kind, ending):
    assert_reported_exactly(crew.run(kind, ending, until=has_returns))


@cells(("member", "address"), ("drain",))
def test_send_to_a_drained_worker_is_reported_with_the_exact_count(crew, kind, ending):
    assert_reported_exactly(crew.run(kind, ending, until=has_returns))


def has_returns(account: Account) -> bool:
    return account.counters["publications_returned"] > 0


def assert_reported_exactly(account: Account) -> None:
    refused = account.counters["publications_refused"]  # each a `send` to a node that had closed
    assert account.lost == {"returned": account.missing + refused}
    assert account.counters["publications_returned"] == account.missing
    assert count_in(account.publisher_log, RETURNED) == account.missing + refused
    assert account.worker_log == []


@cells(
    ("job", "keyed", "member", "address"),
    ("block", "collected"),
    *("seeds job block", "redis job collected", "seeds address collected"),
)
def test_block_that_ends_logs_the_number_of_its_unread_jobs(crew, kind, ending):
    """The worker's subscription is collected, or else it remains until the process exits."""
    account = crew.run(kind, ending)
    unread = count_in(account.worker_log, UNREAD)
    returned = count_in(account.publisher_log, RETURNED)
    assert unread > 0
    assert unread + returned == account.missing
    assert account.lost == ({"returned": returned} if returned else {})
    assert not (kind == "job" and returned)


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
    assert_silent_and_complete(account)
    assert account.counters["jobs_waiting"] == 0


@prefetches((0, 0))
@cells(("keyed", "member", "address"), ("close", "node"), "seeds keyed close")
def test_prefetch_does_not_hold_a_message_that_cannot_move(crew, kind, ending, leaver, stayer):
    account = with_prefetch(crew, leaver, stayer).run(kind, ending, until=has_returns)
    assert_reported_exactly(account)
    assert account.counters["jobs_returned_busy"] == 0


@prefetches((0, 0), (3, 0))
@cells(("job",), ("block", "collected"), "seeds job block")
def test_block_that_ends_leaves_at_most_its_prefetch_unread(crew, kind, ending, leaver, stayer):
    account = with_prefetch(crew, leaver, stayer).run(kind, ending)
    assert min(1, leaver) <= account.missing <= leaver
    assert count_in(account.worker_log, UNREAD) == account.missing
    assert account.lost == {}
    assert account.publisher_log == account.flush_errors == []
