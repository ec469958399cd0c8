"""The channels and exits of a client, with and without a message queue."""

import pytest

from crdtpubsub._runtime.clients.exit_box import ExitBox
from crdtpubsub._runtime.clients.inbox import TUPLE_CHANNELS_MAX
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox, QueueTotals
from crdtpubsub._runtime.clients.message import Exit


@pytest.fixture(params=[Mailbox, ExitBox])
def inbox(request):
    return request.param("scope", "ann", QueueTotals(), ClientOptions(max_pending=0))


@pytest.mark.parametrize("count", [1, TUPLE_CHANNELS_MAX, TUPLE_CHANNELS_MAX + 2])
def test_only_a_removal_queues_an_exit(inbox, count):
    rooms = [f"room-{n:02}" for n in range(count)]
    for room in rooms * 2:
        inbox.enter(room)
    inbox.exit(rooms[0], "removed")
    assert sorted(inbox.channels) == rooms[1:]
    inbox.leave_all()
    assert not inbox.channels
    assert inbox.take_many(count) == [Exit(rooms[0], "removed")]


def test_closed_inbox_keeps_its_items_and_accepts_no_more(inbox):
    inbox.exit("early", "removed")
    inbox.refuse_items()
    inbox.exit("late", "removed")
    assert inbox.take_many(2) == [Exit("early", "removed")]
    assert inbox.ready()


def test_exit_box_creates_its_queue_for_the_first_exit():
    inbox = ExitBox("scope", "tab", QueueTotals(), ClientOptions(max_pending=0))
    assert (inbox.take(), len(inbox), inbox.has_bell) == (None, 0, False)
    inbox.exit("room", "removed")
    assert (len(inbox), inbox.has_bell) == (1, True)
