"""A follower and an owner, with records that are lost or overtaken."""

from itertools import permutations

import pytest

from crdtpubsub._crdt.followed import Followed
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.sharding.follows import Followers, Follows
from crdtpubsub._protocol.wire.errors import FrameError
from crdtpubsub._protocol.wire.messages import Follow, FollowRow, Members
from crdtpubsub._protocol.wire.rules import check_record
from tests.protocol.engine.helpers import ME, PEER


def test_list_is_complete_only_with_all_its_parts() -> None:
    members, records = MemberSet(PEER), list[Members]()
    for number in range(30):
        members.add("room", str(number))
    owner = Followers("s", members, 10, lambda _, record: records.append(record))
    owner.take(FollowRow("room", 0, 0, 0), ME, 1.0, is_renewal=False)
    while owner.busy:
        owner.work()
    for change, client in ((members.end, "0"), (members.add, "new")):
        seq = change("room", client)
        owner.announce(["room"], (seq, seq + 1), 1.0)
    assert len(records) == 5  # three parts and two updates
    for order in permutations(range(5)):
        held = Followed(ME)
        follows = Follows("s", held, lambda _: [PEER], lambda *_: None)
        follows.follow("room", 1.0)
        for count, index in enumerate(order, 1):
            follows.take(records[index], PEER, 1.0)
            assert follows.check_complete("room") == ({0, 1, 2} <= set(order[:count])), order
        assert held.clients(PEER, "room") == members.clients(PEER, "room")


def test_only_a_renewal_may_name_several_channels() -> None:
    """An owner answers any other FOLLOW at once, so many rows would hold its lock for long."""
    rows = (FollowRow("room", 0, 0, 0), FollowRow("hall", 0, 0, 0))
    check_record(Follow("s", rows, is_renewal=True))
    with pytest.raises(FrameError, match="only a renewal"):
        check_record(Follow("s", rows))
