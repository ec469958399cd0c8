"""What a node accepts at each stage of its life."""

import pytest

from crdtpubsub._runtime.status import Status
from crdtpubsub.errors import ClosedError, ForkedError, WouldBlockError


@pytest.fixture
def status():
    status = Status("web")
    status.on_started("tcp://127.0.0.1:7000", io_locks=())
    return status


@pytest.mark.parametrize(
    ("event", "error"), [(Status.begin_close, ClosedError), (Status.on_forked, ForkedError)]
)
def test_closing_or_forked_node_refuses_calls(status, event, error):
    status.check()
    event(status)
    assert status.refusing
    with pytest.raises(error):
        status.check()


def test_drain_accepts_the_joins_of_accepted_work_until_it_seals(status):
    status.begin_drain()
    assert (status.draining, status.refusing) == (True, False)
    status.check_joining(outlives_drain=True)
    status.seal()
    with pytest.raises(ClosedError, match="draining"):
        status.check_joining(outlives_drain=True)


@pytest.mark.parametrize(("waited_in_vain", "close_max_s"), [(False, 1.0), (True, 0.0)])
def test_shortest_limit_of_close_applies(status, waited_in_vain, close_max_s):
    status.on_drained(100.0, waited_in_vain=waited_in_vain)
    status.limit_close(1.0)
    assert (status.drain_deadline, status.close_max_s) == (100.0, close_max_s)


def test_thread_may_wait_once_it_is_not_the_io_thread(status):
    status.on_thread_started()
    with pytest.raises(WouldBlockError, match="I/O thread"):
        status.check_can_wait()
    status.on_thread_finished()
    status.check_can_wait()
