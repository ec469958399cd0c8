"""The order of jobs that arrive together, and the check of that order."""

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub.sim.order import ArrivalOrder
from tests.sim.prefetching import SCOPE, cluster


def test_jobs_of_one_frame_keep_their_order_for_each_worker_and_towards_other_messages():
    world = cluster(2)
    publisher, receiver = world.slots
    for join in (("a", "ann", "workers"), ("b", "bob", "workers"), ("news", "reader", "")):
        receiver.feed(lambda writer, join=join: writer.join(SCOPE, *join))
    world.run_for(1.0)
    for _ in range(2):  # the first job of a queue starts a new batch
        with publisher.burst():
            for number, channel in enumerate(["a", "b", "a", "news", "b", "a"]):
                publisher.publish(Outgoing(SCOPE, channel, bytes([number])))
        world.run_for(1.0)
    assert [payload[0] for _, _, payload in receiver.delivered[6:]] == [0, 2, 1, 3, 4, 5]
    assert [receiver.job_runs.get(at) for at in range(6, 12)] == [6, 6, 6, None, 10, 10]


@pytest.mark.parametrize(
    ("arrivals", "is_allowed"),
    [
        ([(2, "ann", 0), (1, "bob", 0)], True),
        ([(2, "ann", 0), (1, "ann", 0)], False),
        ([(2, "ann", 0), (1, "bob", 1)], False),
        ([(2, "ann", None), (1, "bob", None)], False),
        ([(2, "ann", None), (3, "ann", 1), (1, "bob", 1)], False),
        ([(3, "ann", 0), (1, "bob", 0), (2, "bob", None)], False),
    ],
)
def test_only_jobs_of_one_run_for_different_workers_may_swap(arrivals, is_allowed):
    order = ArrivalOrder()
    *earlier, last = [order.add("sender", *arrival) for arrival in arrivals]
    assert all(earlier)
    assert last == is_allowed
