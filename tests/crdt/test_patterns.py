"""The table of patterns keeps those in use, and no others for long."""

from crdtpubsub.crdt.delta import PATTERN
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.crdt.patterns import Patterns
from crdtpubsub.names import NodeId

ME, PEER = NodeId("1" * 32), NodeId("2" * 32)


def test_patterns_without_subscribers_are_dropped_on_all_nodes():
    here, there = MemberSet(ME), MemberSet(PEER)
    there.add_owner(ME)
    here.add("kept.*", "ann", meta=PATTERN)
    for number in range(500):
        here.add(f"user-{number}.*", "bob", meta=PATTERN)
        there.merge(here.delta(ME, here.seen(ME)))
        here.end(f"user-{number}.*", "bob")
    for members in (here, there):
        assert len(members.patterns) <= Patterns.SWEEP_MIN
        assert members.subscribers("kept.1") == {ME: {"ann"}}
