"""Comparing members with a peer costs little, whatever the peer claims."""

import random
from collections import Counter
from itertools import count
from types import SimpleNamespace

import pytest

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.replication.antientropy import (
    RANGES_SENT_MAX,
    SEGMENTS_MAX,
    AntiEntropy,
    segment_count,
)
from crdtpubsub._protocol.engine.replication.unsynced import DIGEST_PAUSE_MAX_S
from crdtpubsub._protocol.waits.digests import Convergence
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import (
    ME,
    OTHER,
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
    nonce_on,
    sent,
)


def test_hashes_over_all_possible_numbers_cost_nothing() -> None:
    """Their segments would be 2**50 tuples, made under the lock."""
    members = MemberSet(ME)
    members.add_owner(PEER)
    paths: Counter[str] = Counter()
    gossip = AntiEntropy(
        DEFAULT_SCOPE, members, Config(), random.Random(1), lambda path: paths.update([path])
    )
    gossip.on_segment_hashes(msg.SegmentHashes(DEFAULT_SCOPE, PEER, (1, 2**62), (1, 2, 3)), PEER)
    assert not gossip.differing
    assert paths["sums_misfit"] == 1
    # A claim of many seqs is accepted up to `JUMP_MAX`; comparing them is cheap too.
    members.merge(members.delta(PEER, ()).__class__(PEER, (1, 2**62), {}))
    theirs = msg.DigestEntry(PEER, members.seen(PEER), 1, 1)
    rows = msg.Digest(DEFAULT_SCOPE, 1, (theirs,), reply=False)
    compared = gossip.compare(rows, PEER, [ME, PEER], 1.0, gap_free=True)
    (sums,) = compared.repairs
    assert isinstance(sums, msg.SegmentHashes)
    assert 0 < len(sums.sums) <= SEGMENTS_MAX
    assert segment_count(sums.ranges) == len(sums.sums)


def test_answer_to_a_scattered_pull_is_cut_into_bounded_deltas() -> None:
    members = MemberSet(ME, first_seq=4 * RANGES_SENT_MAX)
    gossip = AntiEntropy(DEFAULT_SCOPE, members, Config(), random.Random(1), lambda _: None)
    ranges = tuple(range(1, 2 * RANGES_SENT_MAX + 3))
    first, last = gossip.answer(msg.Pull(DEFAULT_SCOPE, ME, ranges, 7))
    assert (first.deltas[0].ranges, first.more) == (ranges[:-2], True)
    assert (last.deltas[0].ranges, last.more) == (ranges[-2:], False)


def test_peer_with_an_equal_digest_is_not_asked_again() -> None:
    """Fifty nodes that wait for each other would be busy with answers only."""
    node = engine()
    linked(node)
    now = [0.4]
    steps = Convergence(SimpleNamespace(engine=node, clock=lambda: now[0])).converged(None)

    def resume():
        now[0] += 1
        next(steps, None)
        return [e.record for e in node.take() if isinstance(e, ef.Send)]

    resume()
    (asked,) = resume()
    assert isinstance(asked, msg.Digest)
    equal = msg.Digest(DEFAULT_SCOPE, asked.root, asked.rows, reply=True, stamp=asked.stamp)
    node.receive(frame_from(PEER, equal, seq=2), 100, 0.4)
    node.take()
    assert resume() == []


@pytest.mark.parametrize("count", [0, 1])
def test_converged_waits_for_the_members_of_a_node_that_only_the_peer_has_met(count: int) -> None:
    node = engine()
    linked(node)
    steps = Convergence(SimpleNamespace(engine=node, clock=lambda: 0.4)).converged(None)
    next(steps)
    gossip = node.replication.scopes[DEFAULT_SCOPE].gossip
    rows = (gossip.entry(ME), gossip.entry(PEER), msg.DigestEntry(OTHER, (1, 2), count, count))
    reply_with(node, rows)
    assert (next(steps, None) is not None) == bool(count)


def reply_with(node: Engine, rows: tuple[msg.DigestEntry, ...]) -> None:
    """Have `PEER` answer the request for its digest."""
    stamp = max(record.stamp for record in sent(node) if isinstance(record, msg.Digest))
    reply = msg.Digest(DEFAULT_SCOPE, 1, rows, reply=True, stamp=stamp)
    node.receive(frame_from(PEER, reply, seq=2), 100, 0.4)


@pytest.mark.parametrize("has_members", [False, True])
def test_converged_waits_for_a_peer_that_has_not_met_a_node_with_members(has_members: bool) -> None:
    node = engine()
    linked(node)
    other = info_of(OTHER, "tcp://127.0.0.1:3")
    node.receive(frame_from(OTHER, msg.Hello(other, 7), to=msg.ANYBODY), 100, 0.2)
    node.handle(ev.LinkUp(other.endpoint, 2), 0.2)
    welcome = msg.Welcome(nonce_on(node, other.endpoint), 8, other, ())
    node.receive(frame_from(OTHER, welcome, seq=1), 100, 0.2)
    state = node.replication.scopes[DEFAULT_SCOPE]
    assert OTHER in state.hashed_owners()
    state.members.merge(Delta(OTHER, (1, 2), {"room": {"ann": 1}} if has_members else {}))
    convergence = Convergence(SimpleNamespace(engine=node, clock=lambda: 0.4))
    steps = convergence.converged(None)
    next(steps)
    reply_with(node, (state.gossip.entry(ME), state.gossip.entry(PEER)))
    next(steps, None)
    assert (PEER in convergence.differing) == has_members


def test_unanswered_digests_back_off_up_to_a_minute():
    """The peer answers probes, but its members never arrive."""
    node, seqs, times = engine(), count(2), []
    linked(node)
    node.replication.scopes[DEFAULT_SCOPE].unsynced.add(PEER)
    for step in range(1, 4001):
        now = 0.1 + 0.05 * step
        node.handle(ev.Tick(), now)
        for record in sent(node):
            if isinstance(record, msg.Probe):
                ack = msg.Ack(record.nonce, info_of(PEER, PEER_ENDPOINT))
                node.receive(frame_from(PEER, ack, seq=next(seqs)), 100, now)
            elif isinstance(record, msg.Digest) and record.rows is not None:
                times.append(now)
    assert len(times) == 7
    assert times[2] < 3.7  # a few losses delay nothing
    assert DIGEST_PAUSE_MAX_S <= times[-1] - times[-2] < DIGEST_PAUSE_MAX_S + 1.3
