"""Mutation tests: the simulation must detect each bug that is planted in the engine.

An undetected bug shows a gap in the oracle. A bug that random worlds rarely trigger has its own
scenario, which passes on the real code and must fail with the bug.
"""

from collections.abc import Callable
from typing import Any, Final

import pytest
from msgspec.structs import replace

from crdtpubsub._crdt import admission, memberset
from crdtpubsub._crdt.delta import Delta, OwnerChange
from crdtpubsub._crdt.intervals import Ranges, top, union
from crdtpubsub._crdt.memberset import MemberSet, Owner
from crdtpubsub._protocol.engine.membership import admission as admitting
from crdtpubsub._protocol.engine.membership import unverified
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.liveness import Liveness
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerEvent
from crdtpubsub._protocol.engine.replication import pushes
from crdtpubsub._protocol.engine.replication.antientropy import AntiEntropy
from crdtpubsub._protocol.engine.replication.repairs import Repairs
from crdtpubsub._protocol.engine.replication.replication import Replication
from crdtpubsub._protocol.wire.messages import (
    Accusation,
    Deltas,
    DigestEntry,
    Live,
    NodeInfo,
    Record,
)
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.checks import Checks
from tests.sim.pinned import Plant, cases, check_world


def context_ignored_on_insert(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(memberset, "contains", lambda ranges, seq: False)


def context_wider_than_the_entries(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet.delta

    def delta(self: MemberSet, owner: NodeId, ranges: Ranges) -> Delta:
        return replace(plain(self, owner, ranges), ranges=self.seen(owner))

    patch.setattr(MemberSet, "delta", delta)


def entry_dropped_from_a_chunk(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet.delta

    def delta(self: MemberSet, owner: NodeId, ranges: Ranges) -> Delta:
        made = plain(self, owner, ranges)
        if len(made.entries) > 1:
            made.entries.popitem()
        return made

    patch.setattr(MemberSet, "delta", delta)


def seen_before_the_entries_are_in(patch: pytest.MonkeyPatch) -> None:
    plain = AntiEntropy.pull

    def pull(
        self: AntiEntropy, owner: NodeId, ranges: Ranges, peer: NodeId, now: float
    ) -> list[Record]:
        asked = plain(self, owner, ranges, peer, now)
        held = self.members.add_owner(owner)
        held.seen = union(held.seen, ranges)
        return asked

    patch.setattr(AntiEntropy, "pull", pull)


def unobserved_dots_removed(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet.remove

    def remove(self: MemberSet, owner: NodeId, ranges: Ranges) -> tuple[OwnerChange, Ranges]:
        change, ended = plain(self, owner, ranges)
        if ended and owner != self.me:
            beyond = (top(self.seen(owner)), top(self.seen(owner)) + 1)
            self.merge(Delta(owner, beyond, {}))
            ended = union(ended, beyond)
        return change, ended

    patch.setattr(MemberSet, "remove", remove)


def live_beyond_its_runs(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet.live

    def live(self: MemberSet, owner: NodeId, ranges: Ranges) -> tuple[Ranges, dict[int, int]]:
        said, seqs = plain(self, owner, ranges)
        return union(said, (1, top(said) + 2)), seqs

    patch.setattr(MemberSet, "live", live)


def live_without_exit(patch: pytest.MonkeyPatch) -> None:
    plain = AntiEntropy.on_live

    def on_live(
        self: AntiEntropy, live: Live, sender: NodeId, now: float
    ) -> tuple[OwnerChange, list[Record]]:
        change, messages = plain(self, live, sender, now)
        return replace(change, removed=[]), messages

    patch.setattr(AntiEntropy, "on_live", on_live)


def version_ignored(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet._set_version

    def set_version(self: MemberSet, held: Owner, *args: Any) -> None:
        if held.node == self.me:
            plain(self, held, *args)

    patch.setattr(MemberSet, "_set_version", set_version)


def hidden_owner_still_listed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Cluster,
        "is_visible",
        lambda self, node_id: node_id == self.me.node or node_id in self.peers,
    )


def update_as_a_new_birth(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet.join

    def join(
        self: MemberSet, channel: str, client: str, **kwargs: Any
    ) -> tuple[OwnerChange, Ranges]:
        seq = self.clients(self.me, channel).get(client)
        if seq is not None:
            self.remove(self.me, (seq, seq + 1))
        return plain(self, channel, client, **kwargs)

    patch.setattr(MemberSet, "join", join)


def birth_reused(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet.remove

    def remove(self: MemberSet, owner: NodeId, ranges: Ranges) -> tuple[OwnerChange, Ranges]:
        answer = plain(self, owner, ranges)
        if owner == self.me and answer[1] and top(answer[1]) == self.next_seq:
            self.next_seq -= 1
            self.add_owner(owner).seen = (1, self.next_seq) if self.next_seq > 1 else ()
        return answer

    patch.setattr(MemberSet, "remove", remove)


def digest_without_the_sum(patch: pytest.MonkeyPatch) -> None:
    plain = AntiEntropy.entry

    def row(self: AntiEntropy, owner: NodeId) -> DigestEntry:
        return replace(plain(self, owner), count=0, sum=0)

    patch.setattr(AntiEntropy, "entry", row)


def pull_mark_never_cleared(patch: pytest.MonkeyPatch) -> None:
    def answered(self: AntiEntropy, deltas: Deltas, sender: NodeId, now: float) -> list[Record]:
        return []

    patch.setattr(AntiEntropy, "answered", answered)
    patch.setattr(AntiEntropy, "retry_stalled_pulls", lambda self, *_: [])


def live_purged_before_seen(patch: pytest.MonkeyPatch) -> None:
    plain = MemberSet.add_owner
    kept: dict[tuple[int, NodeId], Ranges] = {}
    detach = MemberSet.detach

    def forgetful(self: MemberSet, owner: NodeId) -> Owner | None:
        kept[id(self), owner] = self.seen(owner)
        return detach(self, owner)

    def add_owner(self: MemberSet, owner: NodeId) -> Owner:
        held = plain(self, owner)
        held.seen = held.seen or kept.pop((id(self), owner), ())
        return held

    patch.setattr(MemberSet, "detach", forgetful)
    patch.setattr(MemberSet, "add_owner", add_owner)


def admitted_without_verification(patch: pytest.MonkeyPatch) -> None:
    def learn_indirectly(
        self: Cluster, info: NodeInfo | None, node: NodeId, reported_by: NodeId, now: float
    ) -> None:
        if info is not None and node not in self.peers and node != self.me.node:
            admitting.verified(self, info, now, relayed_by=reported_by)

    patch.setattr(unverified, "learn_indirectly", learn_indirectly)


def indirect_peers_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(unverified, "learn_indirectly", lambda self, info, node, reported_by, now: None)


def accusation_adopted(patch: pytest.MonkeyPatch) -> None:
    plain = Liveness._on_accusation

    def on_accuse(self: Liveness, accuse: Accusation, sender: NodeId, now: float) -> None:
        plain(self, accuse, sender, now)
        peer = self._cluster.peers.get(accuse.target)
        if peer is not None:
            self._cluster.transition(peer, PeerEvent.PROBE_FAILED, now)
            self._cluster.transition(peer, PeerEvent.EXPIRED, now)
            self._cluster.unverified_peers.clear()

    patch.setattr(Liveness, "_on_accusation", on_accuse)


def foreign_process_is_final(patch: pytest.MonkeyPatch) -> None:
    plain = Cluster.transition

    def transition(self: Cluster, peer: KnownPeer, event: PeerEvent, now: float) -> None:
        plain(self, peer, event, now)
        if event is PeerEvent.REPLACED:
            self.former.left[peer.node] = float("inf")

    patch.setattr(Cluster, "transition", transition)


def one_refusal_kills(patch: pytest.MonkeyPatch) -> None:
    plain = KnownPeer.apply

    def apply(self: KnownPeer, event: PeerEvent) -> bool:
        return plain(self, PeerEvent.REFUSED_TWICE if event is PeerEvent.REFUSED else event)

    patch.setattr(KnownPeer, "apply", apply)


def _without_flush(patch: pytest.MonkeyPatch, cls: type, method: str) -> None:
    plain, callers = getattr(cls, method), []

    def unflushed(*args: Any, **kwargs: Any) -> None:
        callers.append(method)
        try:
            plain(*args, **kwargs)
        finally:
            callers.pop()

    push_ahead = pushes.Pushes.push_ahead
    patch.setattr(pushes.Pushes, "push_ahead", lambda *args: callers or push_ahead(*args))
    patch.setattr(cls, method, unflushed)
    patch.setattr(pushes, "PUSH_COST_S", 1.0)  # or there is rarely anything to flush


def round_before_the_deltas(patch: pytest.MonkeyPatch) -> None:
    _without_flush(patch, Replication, "_gossip_cycle")


def digest_before_the_deltas(patch: pytest.MonkeyPatch) -> None:
    _without_flush(patch, Repairs, "send_digest")


def reply_before_the_deltas(patch: pytest.MonkeyPatch) -> None:
    _without_flush(patch, Repairs, "on_digest")


def gap_blocks_repair(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AntiEntropy, "_compare_common", lambda *_: [])


PLANTS: Final[tuple[Plant, ...]] = (
    context_wider_than_the_entries,
    entry_dropped_from_a_chunk,
    seen_before_the_entries_are_in,
    unobserved_dots_removed,
    live_beyond_its_runs,
    live_without_exit,
    version_ignored,
    hidden_owner_still_listed,
    update_as_a_new_birth,
    birth_reused,
    digest_without_the_sum,
    pull_mark_never_cleared,
    live_purged_before_seen,
    admitted_without_verification,
    indirect_peers_ignored,
    accusation_adopted,
    foreign_process_is_final,
    one_refusal_kills,
    digest_before_the_deltas,
    reply_before_the_deltas,
    round_before_the_deltas,
)

COSTLY = (
    version_ignored,
    digest_without_the_sum,
    foreign_process_is_final,
    pull_mark_never_cleared,
    indirect_peers_ignored,
    live_purged_before_seen,
)


@pytest.mark.parametrize("plant", cases(zip(PLANTS), quick=PLANTS[:1], nightly=COSTLY))
def test_a_planted_bug_is_noticed(plant: Plant, pinned) -> None:
    pinned(plant, check_world)  # an assertion of the engine itself counts too


RANGES_MAX: Final = 16


def unfillable_gap() -> None:
    """The owner died, and each survivor holds the maximum number of its ranges, but different ones.

    The ranges can never become equal. Removing a member that both have seen must still replicate.
    """
    with pytest.MonkeyPatch.context() as patch:
        for module in (admission, memberset):  # a quarter of the limit needs a quarter of the joins
            patch.setattr(module, "RANGES_MAX", RANGES_MAX)
        _unfillable_gap()


def _unfillable_gap() -> None:
    world = World(3, nodes=3, settle=True)
    for n in range(4):
        world.join(0, "room", f"both{n}")
    world.run_until_quiet()
    world.cut((1, 2), 0, one_way=True)  # 0 speaks, and is asked for nothing again
    world.cut(1, 2)
    for n in range(4 * RANGES_MAX + 8):
        hears = 0 if n % 2 else 1 + (n > 2 * RANGES_MAX)
        deaf = [(0, i) for i in (1, 2) if i != hears]
        world.network.cut(deaf, CutMode.DROP)
        world.join(0, "room", f"c{n}")
        world.run_for(0.006)
        world.network.heal(deaf)
    dead = world.slots[0].node
    world.vanish(0)
    world.heal()
    held_down = ({1: "alive", 0: "down"}, {2: "alive", 0: "down"})
    world.run_until(lambda: (world.states(2), world.states(1)) == held_down, within=60.0)
    world.run_for(5.0)  # fill every gap that can be filled
    world.cut(1, 2, one_way=True)
    assert world.remove(1, "room", dead, "both1") == 1
    # The remover would repeat the removal by itself. Leave it to gossip.
    world.slots[1].engine.replication.scopes[DEFAULT_SCOPE].ledger.forget(dead)
    world.run_for(0.05)
    assert "both1@0" in world.members(2, "room", include_down=True)
    world.heal()
    world.run_until(
        lambda: "both1@0" not in world.members(2, "room", include_down=True),
        within=40.0,
        what="the lost removal reaches the other survivor",
    )
    mine, theirs = (world.slots[i].engine.member_set(DEFAULT_SCOPE).seen(dead) for i in (1, 2))
    assert mine != theirs, "they became equal: the scenario does not ask what it should"


def lossless_writers_never_pull() -> None:
    """On lossless links no node pulls: changes are pushed before the digest that counts them."""
    world = World(4, nodes=4, settle=True, config=Config(push_interval_s=0.05))
    for n in range(1000):
        for client in range(3):  # the second and third wait for the next push
            world.join(n % 4, "room", f"c{n}-{client}")
        world.run_for(0.006)
    world.run_until_quiet()
    assert len(world.members(0, "room")) == 3000
    pulls = [process.sent.get("Pull", 0) for process in world.running()]
    assert pulls == [0] * 4, f"Pull: {pulls}"


def update_after_a_removal() -> None:
    """An owner that missed the removal of its member pushes an update, which revives nothing."""
    world = World(5, nodes=2, settle=True)
    world.join(0, "room", "alice")
    world.run_until_quiet()
    world.cut(1, 0, one_way=True)
    assert world.remove(1, "room", world.slots[0].node, "alice") == 1
    world.update(0, "room", "alice", b"\x01")
    world.run_for(0.05)
    assert not world.members(1, "room", include_down=True), "alice is back"


SCENARIOS: Final[tuple[tuple[Plant, Callable[[], None], str], ...]] = (
    (context_ignored_on_insert, update_after_a_removal, "alice is back"),
    (gap_blocks_repair, unfillable_gap, "the lost removal reaches"),
    (digest_before_the_deltas, lossless_writers_never_pull, "Pull"),
)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("plant", "scenario", "failure"), SCENARIOS, ids=[plant.__name__ for plant, *_ in SCENARIOS]
)
def test_planted_bug_is_noticed_by_a_scenario(
    plant: Plant, scenario: Callable[[], None], failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario()
    plant(monkeypatch)
    monkeypatch.setattr(Checks, "_check_digest_order", lambda *_: None)  # would fail first
    with pytest.raises(AssertionError, match=failure):
        scenario()
