"""A worker ends in a stream of messages: no job is lost, and a direct message is read or reported.

The simulator has the whole matrix. Here, each ending and each network has a case.
"""

from dataclasses import replace

import pytest

from tests.support.processes.endings import RETURNED, UNREAD, Crew, count_in

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(240)]


def cases(*daily, nightly=()):
    """Each case names a network, a kind of message and an ending: see `Crew.run`."""
    params = [
        pytest.param(
            *name.rsplit(maxsplit=2), id=name, marks=[] if name in daily else pytest.mark.nightly
        )
        for name in (*daily, *nightly)
    ]
    return pytest.mark.parametrize(("network", "kind", "ending"), params)


@pytest.fixture
def crew(network, tmp_path):
    return Crew(tmp_path, network.removeprefix("sharded "), is_sharded="sharded" in network)


def assert_silent_and_complete(account, stopped_max=0):
    """`stopped_max` is the number of jobs that may have been running when their node closed."""
    assert account.missing == 0
    assert account.interrupted <= account.repeated
    assert len(account.repeated - account.interrupted) <= stopped_max
    assert account.lost == {}
    assert account.publisher_log == account.worker_log == account.flush_errors == []


def has_moves(account):
    return account.counters["jobs_refused"] + account.counters["jobs_recalled"] > 0


@cases(
    "seeds job close",
    "redis job node",
    "local job exit",
    "sharded redis keyed scope",
    nightly=[
        "seeds job leave",
        "seeds job scope",
        "seeds keyed close",
        "seeds keyed node",
        "redis job close",
        "redis keyed exit",
        "local keyed leave",
        "nats job exit",
        "sharded seeds job close",
        "sharded seeds keyed exit",
    ],
)
def test_jobs_on_their_way_move_to_the_other_worker(crew, kind, ending):
    account = crew.run(kind, ending, until=has_moves)
    assert_silent_and_complete(account, stopped_max=account.rounds if ending == "node" else 0)


@cases(
    "redis job collected",
    "seeds keyed raise",
    "seeds keyed drain",
    nightly=[
        "seeds job block",
        "local keyed collected",
        "sharded redis job raise",
        "redis job drain",
        "local job drain",
    ],
)
def test_unread_and_failed_jobs_move_to_the_other_worker(crew, kind, ending):
    assert_silent_and_complete(crew.run(kind, ending))


@pytest.mark.parametrize(("leaver", "stayer"), [(3, 3), (0, None), (None, 0)])
@cases(
    "seeds job removed",
    nightly=[
        "seeds job close",
        "redis job exit",
        "local job node",
        "sharded seeds job drain",
        "seeds keyed raise",
        "local job block",
    ],
)
def test_jobs_for_workers_with_a_prefetch_are_all_read(crew, kind, ending, leaver, stayer):
    account = replace(crew, leaver_prefetch=leaver, stayer_prefetch=stayer).run(kind, ending)
    assert_silent_and_complete(account, stopped_max=1 if ending == "node" else 0)
    assert account.counters["jobs_waiting"] == 0


# ---------------------------------------------------------------- direct messages


def has_returns(account):
    return account.counters["publications_returned"] > 0


def assert_reported_exactly(account):
    refused = account.counters["publications_refused"]  # each a `send` to a node that had closed
    assert not account.repeated
    assert account.lost == {"returned": account.missing + refused}
    assert account.counters["publications_returned"] == account.missing
    assert count_in(account.publisher_log, RETURNED) == account.missing + refused
    assert account.worker_log == []


@cases(
    "seeds address close",
    "seeds member node",
    "redis member leave",
    nightly=[
        "redis address scope",
        "local member exit",
        "local address node",
        "seeds member drain",
        "sharded seeds address drain",
        "sharded redis member close",
    ],
)
def test_message_that_cannot_move_is_reported_with_the_exact_count(crew, kind, ending):
    assert_reported_exactly(crew.run(kind, ending, until=has_returns))


@cases("seeds address collected", nightly=["redis member block", "local address block"])
def test_block_that_ends_logs_the_number_of_its_unread_messages(crew, kind, ending):
    account = crew.run(kind, ending)
    unread = count_in(account.worker_log, UNREAD)
    returned = count_in(account.publisher_log, RETURNED)
    assert unread > 0
    assert unread + returned == account.missing
    assert account.lost == ({"returned": returned} if returned else {})
    assert not account.repeated
