"""Hostile peers: the shortest sequence of messages for each attack.

The attacker has the secret, if there is one, is admitted, and knows the protocol.
"""

import random
from collections.abc import Iterator

import pytest

from crdtpubsub._crdt.admission import JUMP_MAX, RANGES_MAX
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import Ranges
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._crdt.seq_index import SeqIndex
from crdtpubsub._protocol.delivery.slicing import slices
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.admission import INCARNATION_JUMP_MAX
from crdtpubsub._protocol.engine.membership.handshake import OWN_ADDRESSES_MAX
from crdtpubsub._protocol.engine.membership.links import WELCOMES_PER_S
from crdtpubsub._protocol.engine.membership.peers import is_local
from crdtpubsub._protocol.engine.membership.unverified import DIALS_MAX
from crdtpubsub._protocol.engine.messaging.accounting import OVERRULED_S
from crdtpubsub._protocol.engine.replication.antientropy import (
    SEGMENT_SEQS,
    SEGMENTS_MAX,
    segment_count,
)
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import ANYBODY, RESENT, Frame, Header, NodeInfo
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from tests.protocol.engine.helpers import (
    ME,
    OTHER,
    OWN_ENDPOINT,
    PEER,
    PEER_ENDPOINT,
    delivered,
    engine,
    frame_from,
    info_of,
    nonce_on,
    publication,
    run,
)
from tests.support.costs import count_reachable
from tests.support.internals import cluster_of

OTHER_ENDPOINT = "tcp://127.0.0.1:3"
U32 = 2**32 - 1


def link_peer(node: Engine, node_id: NodeId, endpoint: str, link: int, now: float = 0.1) -> None:
    """Admit and link a peer, whose next frame is number 2 on link 1."""
    info = info_of(node_id, endpoint)
    node.receive(frame_from(node_id, msg.Hello(info, 7), to=ANYBODY), 100, now)
    node.handle(ev.LinkUp(endpoint, link), now)
    node.receive(
        frame_from(node_id, msg.Welcome(nonce_on(node, endpoint), 8, info, ()), seq=1), 100, now
    )
    node.take()


def link_both(node: Engine) -> None:
    """Link the hostile peer `PEER` and the honest peer `OTHER`, which `PEER` impersonates."""
    link_peer(node, PEER, PEER_ENDPOINT, 1)
    link_peer(node, OTHER, OTHER_ENDPOINT, 2)


def sent_of_kind(node: Engine, kind: type[msg.Record]) -> list[msg.Record]:
    """Return the messages of type `kind` that the node sent since the last call."""
    return [
        e.record
        for e in node.take()
        if isinstance(e, ef.Send | ef.Greet) and isinstance(e.record, kind)
    ]


def peer(node: Engine, node_id: NodeId) -> NodeInfo:
    return next(p.info for p in node.peers() if p.node == node_id)


def answer(
    node: Engine, node_id: NodeId, info: NodeInfo, seq: int, now: float, link: int = 1
) -> None:
    """Let `OTHER` answer a pending probe, or the probe that an accusation by `PEER` triggers."""
    node.receive(
        frame_from(PEER, msg.Nodes(accused=msg.Accusation(node_id, U32)), seq=900 + seq), 100, now
    )
    probes = [
        e.record
        for e in node.take()
        if isinstance(e, ef.Send)
        and isinstance(e.record, msg.Probe)
        and OTHER_ENDPOINT in e.endpoints
    ]
    node.receive(frame_from(node_id, msg.Ack(probes[-1].nonce, info), seq=seq, link=link), 100, now)


# ---------------------------------------------------------------- forged counters


def test_sequence_numbers_claimed_by_others_are_skipped() -> None:
    """Nodes that believed the claim take a member with such a number for removed."""
    node = engine()
    link_both(node)
    lie = Delta(ME, (1, 1000), {})
    node.receive(frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (lie,)), seq=2), 100, 0.2)
    node.writer(0.3).join(DEFAULT_SCOPE, "room", "alice")
    assert node.members(DEFAULT_SCOPE, "room") == ((ME, "alice", 1000),)
    assert node.member_set(DEFAULT_SCOPE).seen(ME) == (1, 1001)
    other = MemberSet(OTHER)  # a peer that accepted the claim
    other.add_owner(ME)
    other.merge(lie)
    change = other.merge(node.member_set(DEFAULT_SCOPE).delta(ME, (1, 2**62)))
    assert [row[1] for row in change.joined] == ["alice"]


def test_numbers_claimed_in_a_digest_are_skipped_too() -> None:
    """An honest node that believed a false claim repeats it in its digest."""
    node = engine()
    link_both(node)
    row = msg.DigestEntry(ME, (1, 500), 0, 0)
    node.receive(
        frame_from(OTHER, msg.Digest(DEFAULT_SCOPE, 1, (row,), reply=True), seq=2), 100, 0.2
    )
    assert node.member_set(DEFAULT_SCOPE).next_seq == 500


def test_claims_cannot_use_up_the_sequence_numbers() -> None:
    """Each claim advances the numbers by at most 2**32, once a second."""
    node = engine()
    link_both(node)
    for seq in range(2, 200):
        lie = Delta(ME, (1, 2**62), {})
        node.receive(
            frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (lie,)), seq=seq), 100, 0.2 + seq / 1000
        )
    assert node.member_set(DEFAULT_SCOPE).next_seq == 1 + JUMP_MAX
    node.receive(
        frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (Delta(OTHER, (1, 2**62), {}),)), seq=201),
        100,
        0.5,
    )
    assert node.member_set(DEFAULT_SCOPE).seen(OTHER) == (1, 1 + JUMP_MAX)


def test_honest_numbers_beyond_the_maximum_jump_are_reached() -> None:
    """An owner may skip more than 2**32 numbers while it is not heard."""
    here = MemberSet(ME)
    here.add_owner(OTHER)
    far = 3 * JUMP_MAX + 7
    genuine = Delta(OTHER, (1, far + 1), {"room": {"bob": far}})
    steps = 0
    while here.size(OTHER) == 0:
        here.merge(genuine)
        steps += 1
        assert steps < 10
    here.check()
    assert here.seen(OTHER) == (1, far + 1)


def test_forged_node_info_is_refused_or_undone_by_its_node() -> None:
    """With incarnation 2**32 - 1 in its name a node could never announce an address again."""
    node = engine()
    link_both(node)
    genuine = info_of(OTHER, OTHER_ENDPOINT)
    lie = NodeInfo(OTHER, "liar", "tcp://127.0.0.1:66", U32, (DEFAULT_SCOPE,))
    node.receive(frame_from(OTHER, msg.Nodes((lie,)), seq=2), 100, 0.2)
    node.receive(frame_from(PEER, msg.Nodes((lie,)), seq=2), 100, 0.2)
    assert peer(node, OTHER) == genuine
    assert node.counters["fact_refused"] == 1
    small = NodeInfo(OTHER, "liar", OTHER_ENDPOINT, INCARNATION_JUMP_MAX, ())
    node.receive(frame_from(OTHER, msg.Nodes((small,)), seq=3), 100, 0.3)
    assert peer(node, OTHER) == small, "within a jump nobody can tell"
    assert not node.member_set(DEFAULT_SCOPE).holds(OTHER)
    node.handle(ev.Tick(), 1.0)
    answer(node, OTHER, genuine, 4, 2.0)
    assert peer(node, OTHER) == small, "one answer may be late"
    node.handle(ev.Tick(), 2.0)
    answer(node, OTHER, genuine, 5, 3.0)
    assert peer(node, OTHER) == genuine
    assert node.member_set(DEFAULT_SCOPE).holds(OTHER)
    assert node.counters["fact_undone"] == 1


def test_accusation_with_a_far_incarnation_can_be_refuted() -> None:
    node = engine()
    link_both(node)
    for second in range(3):
        accuse = msg.Nodes(accused=msg.Accusation(ME, U32))
        node.receive(frame_from(PEER, accuse, accuse, seq=2 + second), 100, 1.0 + 1.1 * second)
    answers = [facts.alive[0].incarnation for facts in sent_of_kind(node, msg.Nodes)]
    assert answers == [1, 2, 3], "one at a time, once a second"
    assert node.counters["refuted"] == 3


@pytest.mark.parametrize(("link", "seq"), [(U32, 0), (1, 2**64 - 1)])
def test_forged_frame_number_does_not_block_a_peer_for_good(link: int, seq: int) -> None:
    """One frame in the name of a peer would make all its later frames look late."""
    node = engine()
    link_both(node)
    genuine = info_of(OTHER, OTHER_ENDPOINT)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    node.receive(frame_from(OTHER, msg.Echo(1), link=link, seq=seq), 100, 0.3)
    node.take()
    node.receive(frame_from(OTHER, publication(1), seq=2), 100, 0.4)
    assert delivered(node) == []
    assert node.counters["publications_late"] == 1
    answer(node, OTHER, genuine, 3, 1.0)
    answer(node, OTHER, genuine, 4, 1.0 + OVERRULED_S + 0.1)
    assert sent_of_kind(node, msg.FrameAck) == [msg.FrameAck(1, 4)], (
        "else the peer is out of credit for minutes"
    )
    node.receive(frame_from(OTHER, publication(1), seq=5, flags=RESENT), 100, 4.0)
    assert delivered(node) == [b"1"]


def test_delayed_answers_do_not_rewind_a_link_that_advances() -> None:
    node = engine()
    link_both(node)
    genuine = info_of(OTHER, OTHER_ENDPOINT)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    node.receive(frame_from(OTHER, msg.Echo(1), seq=10), 100, 0.3)
    answer(node, OTHER, genuine, 3, 1.0)
    frame = frame_from(OTHER, publication(1), seq=11)
    node.receive(frame, 100, 2.0)
    assert delivered(node) == [b"1"]
    answer(node, OTHER, genuine, 4, 1.0 + OVERRULED_S + 0.1)
    node.receive(frame, 100, 4.0)
    assert delivered(node) == []


def test_replay_of_an_older_link_delivers_nothing() -> None:
    def receive(number: int, link: int, seq: int, now: float) -> None:
        frame = frame_from(OTHER, publication(number), link=link, seq=seq, published=number - 1)
        node.receive(frame, 100, now)

    node = engine()
    link_both(node)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    node.take()
    receive(1, link=1, seq=2, now=0.3)
    receive(2, link=2, seq=0, now=0.4)
    assert delivered(node) == [b"1", b"2"]
    for _ in range(5):
        receive(1, link=1, seq=2, now=0.5)
    assert delivered(node) == []
    receive(3, link=2, seq=1, now=0.6)
    assert delivered(node) == [b"3"]


# ---------------------------------------------------------------- claims


def test_claims_about_own_members_change_none_of_them() -> None:
    """Forged joins and metadata of this node's members are ignored: only the owner adds."""
    node = engine()
    link_both(node)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    forged = Delta(ME, (1, 2), {"room": {"mallory": 1}})
    loud = Delta(ME, (1, 2), {"room": {"alice": 1}}, {1: (U32, "", b"\xc3")})
    for seq, delta in enumerate((forged, loud)):
        node.receive(frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (delta,)), seq=2 + seq), 100, 0.3)
    assert node.members(DEFAULT_SCOPE, "room") == ((ME, "alice", 1),)
    assert node.member_set(DEFAULT_SCOPE).attributes(ME, 1).version == 0


def test_any_node_may_remove_a_member_and_it_gets_one_exit() -> None:
    """Any node with the secret may remove members: `del_channel` relies on that."""
    node = engine()
    link_both(node)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    node.take()
    for seq in (2, 3):
        live = msg.Live(DEFAULT_SCOPE, ME, (1, 2**62), {})
        node.receive(frame_from(PEER, live, seq=seq), 100, 0.3)
    exits = [e for e in node.take() if isinstance(e, ef.Exited)]
    assert [e.client for e in exits] == ["alice"]
    node.writer(0.4).join(DEFAULT_SCOPE, "room", "alice")
    assert node.members(DEFAULT_SCOPE, "room") != ()


def test_an_unknown_writer_is_stored_nowhere() -> None:
    node = engine()
    link_both(node)
    ghost = NodeId("f" * 32)
    deltas = msg.Deltas(DEFAULT_SCOPE, (Delta(ghost, (1, 9), {"room": {"x": 1}}),))
    live = msg.Live(DEFAULT_SCOPE, ghost, (1, 9), {3: 0})
    sums = msg.SegmentHashes(DEFAULT_SCOPE, ghost, (1, 9), (5,))
    rows = msg.Digest(DEFAULT_SCOPE, 1, (msg.DigestEntry(ghost, (1, 9), 1, 1),), reply=True)
    pull = msg.Pull(DEFAULT_SCOPE, ghost, (), 1)
    messages: tuple[msg.Record, ...] = (deltas, live, sums, rows, pull)
    for seq, message in enumerate(messages):
        node.receive(frame_from(PEER, message, seq=2 + seq), 100, 0.3)
    assert not node.member_set(DEFAULT_SCOPE).holds(ghost)
    assert node.names(DEFAULT_SCOPE) == set()
    assert [p.node for p in node.peers()] == [PEER, OTHER]


def test_reflected_hello_does_not_close_a_link() -> None:
    """A peer knows the nonce of this node; sent back, it looks like a connection to itself."""
    node = engine()
    node.receive(frame_from(PEER, msg.Hello(info_of(PEER, PEER_ENDPOINT), 7), to=ANYBODY), 100, 0.1)
    node.handle(ev.LinkUp(PEER_ENDPOINT, 1), 0.1)
    nonce = nonce_on(node, PEER_ENDPOINT)
    node.receive(
        frame_from(PEER, msg.Welcome(nonce, 8, info_of(PEER, PEER_ENDPOINT), ()), seq=1), 100, 0.1
    )
    node.receive(frame_from(ME, msg.Hello(node.info, nonce), to=ANYBODY), 100, 0.2)
    assert ef.Disconnect(PEER_ENDPOINT) not in node.take()
    assert node.peers()[0].linked


def test_another_node_at_the_address_of_a_peer_keeps_its_link() -> None:
    """A node that advertises another endpoint answers on the link to the peer."""
    node = engine()
    link_both(node)
    node.handle(ev.LinkDown(OTHER_ENDPOINT), 0.2)
    node.handle(ev.LinkUp(OTHER_ENDPOINT, 5), 0.3)
    nonce = nonce_on(node, OTHER_ENDPOINT)
    node.receive(
        frame_from(PEER, msg.Welcome(nonce, 8, info_of(PEER, PEER_ENDPOINT), ()), seq=2), 100, 0.4
    )
    assert ef.Disconnect(OTHER_ENDPOINT) not in node.take()


# ---------------------------------------------------------------- dials


def test_remote_stranger_that_advertises_loopback_is_refused() -> None:
    """A reply to its HELLO would connect to services on this host."""
    node = Engine(ME, name="me", endpoint="tcp://10.0.0.1:1", rng=random.Random(1), now=0.0)
    for number, endpoint in enumerate(
        (
            "tcp://127.0.0.1:22",
            "tcp://localhost:22",
            "tcp://[::1]:22",
            "tcp://127.1:22",
            "tcp://0x7f.0.0.1:22",
            "tcp://2130706433:22",
            "tcp://0.0.0.0:22",
            "ipc:///run/x.sock",
            "tcp://[::ffff:127.0.0.1]:22",
        )
    ):
        node_id = NodeId(f"{number + 10:032x}")
        node.receive(
            frame_from(node_id, msg.Hello(info_of(node_id, endpoint), 7), to=ANYBODY), 100, 0.1
        )
        assert not [e for e in node.take() if isinstance(e, ef.Connect)], endpoint
    assert node.counters["loopback_refused"] == 9
    link_peer(node, PEER, "tcp://10.0.0.2:1", 1)
    node.receive(
        frame_from(PEER, msg.Nodes((info_of(OTHER, "tcp://127.0.0.1:22"),)), seq=2), 100, 0.3
    )
    moved = NodeInfo(PEER, "peer", "tcp://127.0.0.1:22", 1, (DEFAULT_SCOPE,))
    node.receive(frame_from(PEER, msg.Nodes((moved,)), seq=3), 100, 0.3)
    assert not [e for e in node.take() if isinstance(e, ef.Connect)]
    assert not is_local("tcp://10.0.0.2:1")
    assert not is_local("tcp://node-7.example:1")
    assert not is_local("tcp://[2001:db8::1]:1")


def test_hello_flood_causes_few_dials_and_they_expire() -> None:
    """Each HELLO names the endpoint of a third node, which is the victim."""
    node = Engine(ME, name="me", endpoint="tcp://10.0.0.1:1", rng=random.Random(1), now=0.0)
    dialled = dropped = 0
    now = 0.1
    for number in range(20_000):
        node_id = NodeId(f"{number + 10:032x}")
        info = info_of(node_id, f"tcp://10.{number % 250}.{number // 250}.1:80")
        node.receive(frame_from(node_id, msg.Hello(info, 7), to=ANYBODY), 100, now)
        now += 0.001
        if number % 50 == 0:
            node.handle(ev.Tick(), now)
        effects = node.take()
        dialled += sum(isinstance(e, ef.Connect) for e in effects)
        dropped += sum(isinstance(e, ef.Disconnect) for e in effects)
    assert dialled <= 256 * (20 / 12 + 1)
    assert dialled - dropped <= 256
    assert node.counters["strangers_refused"] > 15_000


def test_hostile_peer_leaves_room_for_other_unverified_peers() -> None:
    node = engine()
    link_both(node)
    many = tuple(info_of(NodeId(f"{n + 10:032x}"), f"tcp://10.0.0.1:{n + 1}") for n in range(5000))
    node.receive(frame_from(PEER, msg.Nodes(many), seq=2), 100, 0.2)
    assert len(cluster_of(node).unverified_peers) == 128
    assert len([e for e in node.take() if isinstance(e, ef.Connect)]) == DIALS_MAX
    honest = info_of(NodeId("a" * 32), "tcp://10.0.0.2:1")
    node.receive(frame_from(OTHER, msg.Nodes((honest,)), seq=2), 100, 0.3)
    assert ef.Connect(honest.endpoint) in run(node, 0.3, 5.0)


def test_nodes_relayed_by_a_hostile_peer_are_limited() -> None:
    config = Config(peers_max=40)
    node = Engine(
        ME, name="me", endpoint=OWN_ENDPOINT, config=config, rng=random.Random(1), now=0.0
    )
    link_peer(node, PEER, PEER_ENDPOINT, 1)
    rows = tuple(msg.DigestEntry(NodeId(f"{n + 10:032x}"), (1, 2), 1, 1) for n in range(100))
    node.receive(frame_from(PEER, msg.Digest(DEFAULT_SCOPE, 1, rows, reply=True), seq=2), 100, 0.2)
    numbers = iter(range(3, 1000))
    for step in range(100):
        now = 0.2 + step / 10
        node.handle(ev.Tick(), now)
        for probe in sent_of_kind(node, msg.ProbeFor):
            seq = next(numbers)
            info = info_of(probe.target, f"tcp://10.0.0.1:{int(probe.target, 16)}")
            node.receive(
                frame_from(PEER, msg.RelayedAck(probe.nonce, probe.target, info), seq=seq), 100, now
            )
    assert len(node.peers()) == 40
    assert node.counters["peers_full"] == 61


def test_one_connection_leads_to_one_node() -> None:
    """A thousand nodes that answer on one link must not replace each other."""
    node = engine()
    link_both(node)
    nonce = cluster_of(node).links[PEER_ENDPOINT].nonce
    for number in range(1000):
        node_id = NodeId(f"{number + 10:032x}")
        node.receive(
            frame_from(node_id, msg.Welcome(nonce, 8, info_of(node_id, PEER_ENDPOINT)), seq=1),
            100,
            0.3,
        )
        node.receive(frame_from(node_id, msg.Echo(nonce), seq=2), 100, 0.3)
    assert [peer.node for peer in node.peers()] == [PEER, OTHER]
    assert node.counters["answers_of_others"] == 2000
    node.handle(ev.LinkDown(PEER_ENDPOINT), 0.4)  # the next connection may lead to another
    node.handle(ev.LinkUp(PEER_ENDPOINT, 3), 0.4)
    node_id = NodeId(f"{10:032x}")
    welcome = msg.Welcome(nonce_on(node, PEER_ENDPOINT), 8, info_of(node_id, PEER_ENDPOINT))
    node.receive(frame_from(node_id, welcome, seq=3), 100, 0.4)
    assert {peer.node: peer.up for peer in node.peers()} == {
        PEER: False,
        OTHER: True,
        node_id: True,
    }


def test_own_addresses_and_aliases_are_bounded() -> None:
    node = engine()
    link_both(node)
    for number in range(500):
        node_id, endpoint = NodeId(f"{number + 10:032x}"), f"tcp://10.0.0.1:{number + 1}"
        now = 1.0 + number * 20
        node.receive(
            frame_from(node_id, msg.Hello(info_of(node_id, endpoint), 7), to=ANYBODY), 100, now
        )
        node.handle(ev.LinkUp(endpoint, number + 10), now)
        nonce = nonce_on(node, endpoint)
        if number % 2:
            node.receive(frame_from(ME, msg.Hello(node.info, nonce), to=ANYBODY), 100, now)
        else:
            welcome = msg.Welcome(nonce, 8, info_of(PEER, PEER_ENDPOINT), ())
            node.receive(frame_from(PEER, welcome, seq=number + 2), 100, now)
        node.take()
    assert len(cluster_of(node).links.own_addresses) <= OWN_ADDRESSES_MAX
    assert not cluster_of(node).links.aliases
    assert len(cluster_of(node).links) < 100


# ---------------------------------------------------------------- expensive answers


def add_members(node: Engine, seqs: int) -> None:
    """Add `seqs` local members."""
    for meta in (None, b"\x01"):  # at version 1
        for number in range(seqs):
            node.writer(0.2).join(DEFAULT_SCOPE, "room", f"c{number}", meta=meta)
    node.writer(0.2).pushes.push_pending(DEFAULT_SCOPE)
    node.take()


def units(node: Engine) -> int:
    """Count the seqs, digest entries and hashes sent since the last call."""
    total = 0
    for effect in node.take():
        match getattr(effect, "record", None):
            case msg.Deltas(_, deltas):
                total += sum(len(c) for d in deltas for c in d.entries.values())
            case msg.Live(_, _, _, seqs):
                total += len(seqs)
            case msg.Digest(_, _, rows):
                total += len(rows or ())
            case msg.SegmentHashes(_, _, _, sums):
                total += len(sums)
    return total


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["pull", "sums", "rows", "live"])
def test_a_flood_of_questions_is_answered_up_to_a_budget(kind: str) -> None:
    """Sixty bytes ask for 1,600 entries, and a frame has many such questions."""
    node = engine()
    link_both(node)
    add_members(node, 3000)
    seen = node.member_set(DEFAULT_SCOPE).seen(ME)
    questions: dict[str, msg.Record] = {
        "pull": msg.Pull(DEFAULT_SCOPE, ME, (1, 2**62), 1),
        "sums": msg.SegmentHashes(DEFAULT_SCOPE, ME, seen, (1,) * segment_count(seen)),
        "rows": msg.Digest(DEFAULT_SCOPE, 1, (msg.DigestEntry(ME, seen, 0, 1),) * 500, reply=False),
        "live": msg.Live(DEFAULT_SCOPE, ME, seen, dict.fromkeys(range(1, 3001), 0)),
    }
    question = questions[kind]
    said_units = 0
    for seq in range(3000):
        node.receive(frame_from(PEER, question, seq=2 + seq), 100, 0.3)
        node.handle(ev.Tick(), 0.3)
        said_units += units(node)
    assert node.counters["over_budget"] > 0 or kind == "rows"
    assert said_units < 520_000
    node.receive(frame_from(OTHER, msg.Pull(DEFAULT_SCOPE, ME, (1, 2**62), 9), seq=2), 100, 0.3)
    assert units(node) == 1600, "others are served as before"
    node.receive(frame_from(PEER, msg.Pull(DEFAULT_SCOPE, ME, (1, 2**62), 9), seq=3002), 100, 2.0)
    assert units(node) == 1600, "the budget refills over time"


def test_endless_hash_questions_do_not_delay_other_peers() -> None:
    """Each peer has its own queue of differences."""
    node = engine()
    link_both(node)
    remote = MemberSet(PEER)
    for number in range(100):
        remote.skip(1 + number * SEGMENT_SEQS)
        remote.join("room", f"c{number}")
    seen = remote.seen(PEER)
    node.receive(
        frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, seen),)), seq=2), 100, 0.2
    )
    node.take()
    question = msg.SegmentHashes(DEFAULT_SCOPE, PEER, seen, (1,) * segment_count(seen))
    node.receive(frame_from(PEER, question, seq=3), 100, 0.3)
    node.receive(frame_from(OTHER, question, seq=2), 100, 0.3)
    replies: list[str] = []
    for seq in range(4, 104):
        node.receive(frame_from(PEER, question, seq=seq), 100, 0.3)
        node.handle(ev.Tick(), 0.3)
        sends = [e for e in node.take() if isinstance(e, ef.Send)]
        replies += [e.endpoints[0] for e in sends if isinstance(e.record, msg.Live)]
    assert replies == [PEER_ENDPOINT, OTHER_ENDPOINT] * 50


def test_repeated_digest_entry_is_compared_once() -> None:
    node = engine()
    link_both(node)
    add_members(node, 100)
    lie = msg.DigestEntry(ME, node.member_set(DEFAULT_SCOPE).seen(ME), 5, 5)
    first = msg.DigestEntry(PEER, (1, 50), 3, 3)
    rows = msg.Digest(DEFAULT_SCOPE, 1, (lie, first) * 1000, reply=True)
    node.receive(frame_from(PEER, rows, seq=2), 100, 0.3)
    assert len(sent_of_kind(node, msg.Pull)) == 1


def test_hashes_of_too_many_segments_are_refused() -> None:
    node = engine()
    link_both(node)
    ranges = (1, SEGMENT_SEQS * (SEGMENTS_MAX + 5))
    sums = msg.SegmentHashes(DEFAULT_SCOPE, ME, ranges, (1,) * segment_count(ranges))
    node.receive(frame_from(PEER, sums, seq=2), 100, 0.3)
    assert node.counters["sums_misfit"] == 1


def test_endless_ranges_cost_no_more_than_their_size() -> None:
    """A range that does not fit is not compared with all known ones."""
    here = MemberSet(ME)
    here.add_owner(OTHER)
    here.merge(Delta(OTHER, tuple(range(1, 4 * RANGES_MAX + 1, 2)), {}))
    assert len(here.seen(OTHER)) <= 2 * RANGES_MAX
    here.merge(Delta(OTHER, tuple(range(1000, 400_000, 2)), {}))
    assert len(here.seen(OTHER)) <= 2 * RANGES_MAX
    here.check()


def test_hellos_are_welcomed_a_few_times_a_second() -> None:
    """A WELCOME names up to 500 nodes, and is 400 times as long as the HELLO."""
    node = engine()
    link_both(node)
    for _ in range(1000):
        node.receive(
            frame_from(PEER, msg.Hello(info_of(PEER, PEER_ENDPOINT), 7), to=ANYBODY), 100, 1.5
        )
    assert len(sent_of_kind(node, msg.Welcome)) <= WELCOMES_PER_S
    assert node.counters["welcomes_refused"] > 900


def test_requests_to_probe_are_passed_on_up_to_a_budget() -> None:
    node = engine()
    link_both(node)
    kept_before = count_reachable(node)
    for seq in range(5000):
        node.receive(frame_from(PEER, msg.ProbeFor(seq, OTHER), seq=2 + seq), 100, 0.3)
    assert len(sent_of_kind(node, msg.Probe)) <= 260
    assert count_reachable(node) - kept_before < 5000, "it remembers each request"


@pytest.mark.slow
def test_endless_answers_of_not_seen_get_digests_up_to_a_budget() -> None:
    """An answer of fifteen bytes would otherwise trigger a whole digest each time."""
    node = engine()
    link_both(node)
    add_members(node, 1)
    token = node.seen_tokens.token(DEFAULT_SCOPE)
    assert token is not None
    number = node.queries.open(token, None).ids[0]
    node.take()
    frame = frame_from(
        PEER, *[msg.Seen(DEFAULT_SCOPE, number, msg.Purpose.QUERY, False)] * 60_000, seq=2
    )
    node.receive(frame, 0, 0.3)
    assert 1 < len(sent_of_kind(node, msg.Digest)) < 40_000
    assert node.counters["over_budget"] > 20_000


def test_question_about_removals_stops_at_the_first_live_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A question of ninety bytes must not scan all members of its receiver."""
    node = engine()
    link_both(node)
    add_members(node, 3000)
    looked_at, within = 0, SeqIndex.within

    def counted(seqs: SeqIndex, ranges: Ranges) -> Iterator[int]:
        nonlocal looked_at
        for seq in within(seqs, ranges):
            looked_at += 1
            yield seq

    monkeypatch.setattr(SeqIndex, "within", counted)
    everything = msg.AskedWrites(ME, 3001, (), (1, 3001), ())
    node.receive(
        frame_from(PEER, msg.Ask(DEFAULT_SCOPE, 1, msg.Purpose.QUERY, (everything,)), seq=2),
        100,
        0.3,
    )
    assert sent_of_kind(node, msg.Seen) == [msg.Seen(DEFAULT_SCOPE, 1, msg.Purpose.QUERY, False)]
    assert looked_at == 1


def test_each_costly_question_is_a_batch_of_its_own() -> None:
    """Other threads wait for the lock during one answer, not during a whole frame."""
    pull = msg.Pull(DEFAULT_SCOPE, ME, (1, 9), 1)
    frame = Frame(Header(b"", PEER, ME, 1, 2), (msg.Echo(1), pull, pull, msg.Echo(2), pull))
    parts = list(slices(frame, 128))
    assert [len(part.records) for part in parts] == [2, 1, 2]
    assert [part.part for part in parts] == [0, 1, 2]
    assert sum((part.records for part in parts), ()) == frame.records


def test_frame_of_many_deltas_is_cut_into_batches_by_total_size() -> None:
    """Each delta is small enough alone, but four would be merged in one hold of the lock."""
    remote = MemberSet(PEER)
    seqs = [remote.join("room", f"c{n}")[1] for n in range(1000)]
    messages = tuple(
        msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, (seqs[at][0], seqs[at][0] + 250)),))
        for at in range(0, 1000, 250)
    )
    whole = msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, remote.seen(PEER)),), answers=7)
    frame = Frame(Header(b"", PEER, ME, 1, 2), (*messages, msg.Echo(1), whole))

    def entries(part: Frame) -> list[str]:
        deltas = [d for m in part.records if isinstance(m, msg.Deltas) for d in m.deltas]
        return [client for d in deltas for clients in d.entries.values() for client in clients]

    parts = list(slices(frame, 512))
    assert [len(entries(part)) for part in parts] == [500, 500, 512, 488]
    assert [client for part in parts for client in entries(part)] == [
        f"c{n}" for n in range(1000)
    ] * 2
    last = parts[-1].records[-1]
    assert isinstance(last, msg.Deltas)
    assert last.answers == 7


def test_removals_are_cut_into_batches_too() -> None:
    """Twenty thousand removals in one batch would hold the lock for three seconds."""
    deltas = tuple(Delta(PEER, (seq, seq + 1), {}) for seq in range(1, 40_001, 2))
    frame = Frame(Header(b"", PEER, ME, 1, 2), (msg.Deltas(DEFAULT_SCOPE, deltas, answers=7),))
    parts = [[m for m in part.records if isinstance(m, msg.Deltas)] for part in slices(frame, 512)]
    assert tuple(delta for part in parts for m in part for delta in m.deltas) == deltas
    assert max(map(len, parts)) <= 64
    assert [m.answers for part in parts for m in part if m.answers] == [7]


def test_one_delta_that_ends_many_memberships_is_cut_into_batches() -> None:
    """A channel of sixty thousand members was deleted: that held the lock for 0.4 s."""
    remote, mine = MemberSet(PEER), MemberSet(ME)
    mine.add_owner(PEER)
    for number in range(10_000):
        remote.join("room", f"c{number}")
    mine.merge(remote.delta(PEER, remote.seen(PEER)))
    remote.remove(PEER, (1, 9_999))
    removal = msg.Deltas(DEFAULT_SCOPE, (remote.delta(PEER, remote.seen(PEER)),), answers=7)
    ended = list[int]()
    for part in slices(Frame(Header(b"", PEER, ME, 1, 2), (removal,)), 512):
        (message,) = part.records
        assert isinstance(message, msg.Deltas)
        ended.append(sum(len(mine.merge(delta).removed) for delta in message.deltas))
    assert sum(ended) == 9_998
    assert max(ended) <= 4 * 512
    assert message.answers == 7
    assert mine.delta(PEER, remote.seen(PEER)) == remote.delta(PEER, remote.seen(PEER))


def test_frame_of_many_small_messages_is_cut_into_batches() -> None:
    """One batch would hold the lock for seconds."""
    header = Header(b"", PEER, ME, 1, 2)
    frame = Frame(header, (msg.Ask(DEFAULT_SCOPE, 1, msg.Purpose.QUERY, ()),) * 60_000)
    parts = list(slices(frame, 512))
    assert max(len(part.records) for part in parts) == 512
    assert [part.part for part in parts] == [*range(118)]
    assert sum(len(part.records) for part in parts) == 60_000
    assert len([*slices(Frame(header, (publication(1),) * 60_000), 512)]) == 118


def test_difference_is_found_after_billions_of_skipped_numbers() -> None:
    """A segment chosen at random would contain a member once in 256 rounds."""
    node = engine()
    link_both(node)
    lie = Delta(ME, (1, 2**33), {})
    node.receive(frame_from(PEER, msg.Deltas(DEFAULT_SCOPE, (lie,)), seq=2), 100, 0.2)
    node.writer(0.3).join(DEFAULT_SCOPE, "room", "alice")
    node.take()
    ((_, _, joined),) = node.members(DEFAULT_SCOPE, "room")
    row = msg.DigestEntry(ME, node.member_set(DEFAULT_SCOPE).seen(ME), 0, 0)  # without alice
    for seq, now in ((3, 0.4), (4, 1.6)):  # indirect information counts once it is repeated
        node.receive(
            frame_from(PEER, msg.Digest(DEFAULT_SCOPE, 1, (row,), reply=True), seq=seq), 100, now
        )
    (sums,) = sent_of_kind(node, msg.SegmentHashes)
    assert isinstance(sums, msg.SegmentHashes)
    assert sums.ranges[0] <= joined < sums.ranges[-1]
    assert any(sums.sums)
