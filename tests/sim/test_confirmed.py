"""Confirmed publications: never twice to one client, none missing that was reported delivered."""

from __future__ import annotations

from collections import Counter

import pytest

from crdtpubsub.config import Config
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.sim import CutMode, World
from tests.conftest import NIGHTLY, scaled
from tests.sim.confirmed import EARLIER, Confirmed, storm

QUICK = Config(suspicion_mult=1.0, suspicion_max_mult=1.0, forget_after_s=6.0)


RARE = (
    "confirmed_delivered",
    "confirmed_done",
    "confirmed_refused",
    "confirmed_repeated",
    "confirmed_said_again",
    "confirmed_unknown",
    "purged",
    "terms_of_no_table",
)


def storms(seeds: range) -> None:
    seen: Counter[str] = Counter()
    acknowledged = 0
    for seed in seeds:
        confirmed, verdict = storm(seed)
        # Not `valid`: an early partition can keep every message of one world from arriving.
        wrong = verdict.lost + verdict.duplicated + verdict.unexpected + verdict.open
        assert not wrong, (seed, verdict)
        acknowledged += verdict.acknowledged
        seen.update(confirmed.world.counters())
    assert acknowledged > 100 * len(seeds)
    for path in RARE:
        assert seen[path], f"{path} never happened in these worlds: {seen}"


@pytest.mark.parametrize("seed", range(21 if NIGHTLY else 3))
def test_confirmations_on_the_sequence_are_true(seed):
    _, verdict = storm(seed, earlier=False)
    assert not verdict.lost + verdict.duplicated + verdict.unexpected + verdict.open, verdict


def test_confirmations_are_true_during_random_faults() -> None:
    storms(range(21 if NIGHTLY else 4))


@pytest.mark.nightly
@pytest.mark.parametrize("block", range(scaled(1)))
def test_reports_are_true_in_many_worlds(block: int) -> None:
    storms(range(1000 + 50 * block, 1050 + 50 * block))


def room(seed: int = 1, nodes: int = 2) -> Confirmed:
    """Node 1 owns the one member of the room."""
    confirmed = Confirmed(World(seed=seed, nodes=nodes, config=QUICK, **EARLIER))
    confirmed.join(1)
    confirmed.ask(0, confirm_s=5.0)
    confirmed.world.run_for(1.0)
    assert outcomes(confirmed) == [Outcome.DELIVERED]
    return confirmed


def outcomes(confirmed: Confirmed) -> list[Outcome | None]:
    """Return the outcome so far of each publication at its single owner."""
    world = confirmed.world
    told = [world.processes[asker].settled[counter] for asker, counter, _ in confirmed.open]
    return [next((outcome for outcome, _ in owners.values()), None) for owners in told]


@pytest.mark.parametrize("clock_stands", [True, False])
@pytest.mark.parametrize("frames_first", [True, False])
def test_suspended_publisher_delivers_nothing_twice(
    *, clock_stands: bool, frames_first: bool
) -> None:
    """It sent a message and got no acknowledgement; the owner has forgotten it meanwhile."""
    confirmed = room()
    world = confirmed.world
    world.cut(1, 0, one_way=True)  # the owner's answers are lost
    confirmed.ask(0, confirm_s=600.0)
    world.run_for(0.1)
    assert len(world.slots[1].delivered) == 2
    world.pause(0, clock_stands=clock_stands)
    world.run_for(60.0)  # forgotten after 6
    assert world.counters()["purged"]
    world.heal()
    world.resume(0, frames_first=frames_first)
    world.run_until_quiet()
    world.run_for(30.0)
    assert len(world.slots[1].delivered) == 2
    assert outcomes(confirmed) == [Outcome.DELIVERED, Outcome.UNKNOWN]
    assert world.counters()["answers_forgotten"] == 1
    confirmed.ask(0, confirm_s=5.0)
    world.run_for(6.0)
    assert outcomes(confirmed)[-1] is Outcome.DELIVERED
    assert confirmed.verdict().valid


def test_acknowledgement_lost_with_its_link_is_repeated() -> None:
    confirmed = room()
    world = confirmed.world
    world.pause(0)  # the answer waits at its socket ...
    world.resume(0)
    world.cut(1, 0, one_way=True)
    for _ in range(20):
        confirmed.ask(0, confirm_s=60.0)
    world.run_for(0.2)
    sent = dict(world.slots[0].sent)
    assert outcomes(confirmed)[1:] == [None] * 20
    world.heal()
    world.reset(1, 0)
    world.run_until(lambda: None not in outcomes(confirmed), within=10.0)
    assert world.slots[0].sent["Addressed"] == sent["Addressed"]
    verdict = confirmed.verdict()
    assert (verdict.valid, verdict.acknowledged) == (True, 21)


def test_message_lost_with_its_link_is_repeated_on_the_next_one() -> None:
    confirmed = room()
    world = confirmed.world
    for _ in range(20):
        confirmed.ask(0, confirm_s=60.0)
    world.cut(0, 1, one_way=True)
    world.heal()
    world.reset(0, 1)
    world.run_until(lambda: None not in outcomes(confirmed), within=10.0)
    assert world.counters()["confirmed_said_again"] == 20
    verdict = confirmed.verdict()
    assert (verdict.valid, verdict.acknowledged) == (True, 21)


def test_restart_of_an_owner_settles_open_messages() -> None:
    confirmed = room()
    world = confirmed.world
    world.crash(1)
    confirmed.ask(0, confirm_s=60.0)  # sent over a link that has just broken
    world.restart(1)
    world.run_until(lambda: None not in outcomes(confirmed), within=10.0)
    assert outcomes(confirmed)[-1] is Outcome.UNKNOWN
    assert world.slots[1].delivered == []


def test_message_never_sent_to_a_restarted_owner_is_refused() -> None:
    confirmed = room()
    world = confirmed.world
    world.cut(0, 1, mode=CutMode.BREAK)
    world.run_for(0.1)
    confirmed.ask(0, confirm_s=60.0)
    world.crash(1)
    world.restart(1)
    world.heal()
    world.run_until(lambda: None not in outcomes(confirmed), within=10.0)
    assert outcomes(confirmed)[-1] is Outcome.REFUSED_RESTARTED


def test_delivery_with_a_late_acknowledgement_is_not_refused() -> None:
    """The client has the message, so the receipt must not say refused."""
    confirmed = room()
    world = confirmed.world
    confirmed.ask(0, confirm_s=60.0)
    world.cut(1, 0, one_way=True)  # no answer comes back
    world.run_for(0.2)
    assert len(world.slots[1].delivered) == 2
    world.network.heal([(1, 0)])
    world.goodbye(1)
    world.run_until(lambda: None not in outcomes(confirmed), within=30.0)
    assert outcomes(confirmed)[-1] in (Outcome.UNKNOWN, Outcome.DELIVERED)
    assert confirmed.verdict().valid


def test_goodbye_of_an_owner_settles_open_messages() -> None:
    confirmed = room()
    world = confirmed.world
    world.pause(1)
    confirmed.ask(0, confirm_s=60.0)
    world.run_for(0.1)
    world.resume(1, frames_first=False)
    world.goodbye(1)
    world.run_until(lambda: None not in outcomes(confirmed), within=10.0)
    assert outcomes(confirmed)[-1] in (Outcome.UNKNOWN, Outcome.DELIVERED)


def test_owner_without_a_link_is_refused_at_the_deadline() -> None:
    """Node 2 reaches both. Nodes 0 and 1 know each other, and have no link."""
    confirmed = room(nodes=3)
    world = confirmed.world
    world.partition(0, 1)
    peers = world.slots[0].engine.peers  # that nobody answers there is noticed after some seconds
    world.run_until(lambda: sum(peer.linked for peer in peers()) == 1, within=10.0)
    world.run_until(lambda: set(world.states(0).values()) == {"alive"}, within=60.0)
    confirmed.ask(0, confirm_s=3.0)
    world.run_for(2.5)
    assert outcomes(confirmed)[-1] is None
    world.run_for(1.0)
    assert outcomes(confirmed)[-1] is Outcome.REFUSED_NO_LINK
    confirmed.ask(0, confirm_s=30.0)
    world.heal()
    world.run_until(lambda: outcomes(confirmed)[-1] is not None, within=25.0)
    assert outcomes(confirmed)[-1] is Outcome.DELIVERED


def test_acknowledgements_are_forgotten_once_received() -> None:
    confirmed = room()
    world = confirmed.world
    for _ in range(500):
        confirmed.ask(0, confirm_s=5.0)
        world.run_for(0.002)
    world.run_for(1.0)
    (table,) = world.slots[1].engine.legacy.receiver._tables.values()
    assert len(table.answers) < 20
    assert confirmed.verdict().acknowledged == 501
