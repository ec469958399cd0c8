"""Confirmed publications: never twice to one client, none missing that was reported delivered."""

from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.wire.decode import Decoder, frame_of
from crdtpubsub._protocol.wire.messages import Batch, Frame
from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.process import CLUSTER, SimulatedLink
from tests.sim.confirmed import Confirmed, storm
from tests.sim.confirmed_bugs import (
    answers_dropped_with_the_hold,
    late_frames_delivered,
    messages_in_flight_dropped_with_the_link,
    new_link_reported_as_delivery,
    question_number_reused_after_a_timeout,
    received_count_forgotten_at_a_purge,
    received_count_forgotten_with_the_link,
    resend_request_ignored,
    resent_flag_ignored,
    sent_message_withdrawn,
    sequence_reused_after_re_admission,
    unanswered_message_called_refused,
)
from tests.sim.helpers import seeds
from tests.sim.pinned import Plant

QUICK = Config(suspicion_mult=1.0, suspicion_max_mult=1.0, forget_after_s=6.0)
"""A silent node is forgotten within seconds."""
RARE = (
    "confirmed_delivered",
    "confirmed_refused",
    "confirmed_unknown",
    "late_frame",
    "purged",
    "received_in_order",
    "resent",
)
"""The counters of the paths that the storms must reach."""


@pytest.mark.slow
def test_confirmations_are_true_during_random_faults() -> None:
    storms = seeds(2, nightly=25)
    seen: Counter[str] = Counter()
    acknowledged = 0
    for seed in storms:
        confirmed = storm(seed)
        assert not confirmed.failure(), f"storm({seed})"
        # In total: an early partition can keep every message of one world from arriving.
        acknowledged += confirmed.verdict().acknowledged
        seen.update(confirmed.world.counters())
    assert acknowledged > 100 * len(storms)
    for path in RARE:
        assert seen[path], f"{path} never happened in these worlds: {seen}"


class TappedWorld(World):
    """Keeps the frames that node 0 sends."""

    def __init__(self, nodes: int, config: Config | None) -> None:
        self.frames: list[bytes] = []
        super().__init__(1, nodes, config=config)

    def send(self, link: SimulatedLink, data: bytes) -> None:
        if link.owner.index == 0:
            self.frames.append(data)
        super().send(link, data)


def room(nodes: int = 2, config: Config | None = None) -> Confirmed:
    """Node 1 owns the one member of the room, and has confirmed one message of node 0."""
    confirmed = Confirmed(TappedWorld(nodes, config))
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


def settle(confirmed: Confirmed, within: float = 10.0) -> Outcome | None:
    """Run until each publication has an outcome, and return that of the last."""
    confirmed.world.run_until(
        lambda: None not in outcomes(confirmed), within=within, what="all outcomes"
    )
    return outcomes(confirmed)[-1]


def received(confirmed: Confirmed) -> list[int]:
    """Return the numbers of the messages that node 1 has delivered."""
    return [int(payload[1:]) for _, _, payload in confirmed.world.slots[1].delivered]


def resent(confirmed: Confirmed) -> int:
    """Return how often node 0 has sent a message again."""
    payloads = []
    for read in map(Decoder(CLUSTER).read, confirmed.world.frames):
        for record in (read if isinstance(read, Frame) else frame_of(read)).records:
            if isinstance(record, Batch):
                payloads += record.payloads
    return len(payloads) - len(set(payloads))


# ---------------------------------------------------------------- pauses


@pytest.mark.parametrize("clock_stands", [True, False])
@pytest.mark.parametrize("frames_first", [True, False])
def test_suspended_publisher_delivers_nothing_twice(
    *, clock_stands: bool, frames_first: bool
) -> None:
    """It sent a message and got no acknowledgement; the owner has forgotten it meanwhile."""
    confirmed = room(config=QUICK)
    world = confirmed.world
    world.cut(1, 0, one_way=True)  # the owner's answers are lost
    confirmed.ask(0, confirm_s=40.0)
    world.run_for(0.1)
    assert received(confirmed) == [0, 1]
    world.pause(0, clock_stands=clock_stands)
    world.run_for(20.0)  # forgotten after 6
    assert world.counters()["purged"]
    world.heal()
    world.reset(0, 1)  # the publisher sends the message again on its next link
    world.resume(0, frames_first=frames_first)
    world.run_until_quiet()
    world.run_for(10.0)
    assert received(confirmed) == [0, 1]
    # The answer was dropped at the purge, so only the deadline is left.
    assert (resent(confirmed), outcomes(confirmed)[-1]) == (1, None)
    assert settle(confirmed, within=30.0) is Outcome.UNKNOWN
    confirmed.ask(0, confirm_s=5.0)
    assert settle(confirmed) is Outcome.DELIVERED
    assert received(confirmed) == [0, 1, 2]
    assert not confirmed.failure()


def test_owner_that_was_forgotten_receives_new_messages() -> None:
    confirmed = room(config=QUICK)
    world = confirmed.world
    for _ in range(3):
        confirmed.ask(0, confirm_s=5.0)
    world.run_for(1.0)
    world.pause(1, clock_stands=True)
    world.run_for(20.0)
    assert world.slots[0].engine.counters["purged"]
    world.resume(1)
    world.run_until_quiet()
    with world.slots[0].burst():  # through the outbox, which flags reused numbers as resent
        confirmed.ask(0, confirm_s=5.0)
    settle(confirmed)
    assert outcomes(confirmed) == [Outcome.DELIVERED] * 5
    assert received(confirmed) == [*range(5)]


def test_late_answer_does_not_settle_the_next_message() -> None:
    confirmed = room()
    world = confirmed.world
    world.lag(1, 0)
    confirmed.ask(0, confirm_s=0.1)
    assert settle(confirmed) is Outcome.UNKNOWN
    world.slots[1].full = {"c0"}
    confirmed.ask(0, confirm_s=5.0)
    world.unlag()
    assert settle(confirmed) is Outcome.REFUSED_FULL
    assert received(confirmed) == [0, 1]


# ---------------------------------------------------------------- broken links


def test_acknowledgement_outlasts_the_hold_for_its_publisher() -> None:
    confirmed = room(config=Config(resume_s=2.0))
    world = confirmed.world
    world.cut(1, 0, one_way=True)
    confirmed.ask(0, confirm_s=60.0)
    world.run_for(0.1)
    world.pause(0, clock_stands=True)
    world.run_for(20.0)
    assert not world.slots[1].sender.has_buffer(world.slots[0].node)
    world.heal()
    world.resume(0)
    assert settle(confirmed) is Outcome.DELIVERED
    assert received(confirmed) == [0, 1]


def test_message_lost_with_its_link_is_repeated_on_the_next_one() -> None:
    confirmed = room()
    world = confirmed.world
    world.cut(0, 1, one_way=True)
    for _ in range(20):
        confirmed.ask(0, confirm_s=60.0)
    world.run_for(0.01)
    world.heal()
    world.reset(0, 1)
    settle(confirmed)
    assert outcomes(confirmed) == [Outcome.DELIVERED] * 21
    assert (resent(confirmed), received(confirmed)) == (20, [*range(21)])


def test_message_lost_on_a_working_link_is_repeated() -> None:
    """No later message reveals the loss."""
    confirmed = room()
    world = confirmed.world
    confirmed.ask(0, confirm_s=60.0)
    world.cut(0, 1, one_way=True)
    world.heal()
    assert settle(confirmed, within=3.0) is Outcome.DELIVERED
    assert (resent(confirmed), received(confirmed)) == (1, [0, 1])


def test_message_that_is_repeated_after_its_delivery_is_dropped() -> None:
    confirmed = room()
    world = confirmed.world
    world.cut(1, 0, one_way=True)
    confirmed.ask(0, confirm_s=60.0)
    world.run_for(0.05)
    world.heal()
    world.reset(0, 1)
    assert settle(confirmed) is Outcome.DELIVERED
    world.run_for(1.0)
    assert (resent(confirmed), received(confirmed)) == (1, [0, 1])


def test_late_copy_of_a_delivered_message_is_dropped() -> None:
    """The copy arrives after the publisher has settled the message and sent the next."""
    confirmed = room()
    world = confirmed.world
    confirmed.ask(0, confirm_s=5.0)
    frame = world.frames[-1]
    settle(confirmed)
    confirmed.ask(0, confirm_s=5.0)
    settle(confirmed)
    world.slots[1].receive(frame)
    assert received(confirmed) == [0, 1, 2]
    assert world.counters()["late_frame"] == 1


def test_held_message_that_was_sent_meanwhile_is_not_refused() -> None:
    """At its deadline, the message is held for the second time."""
    confirmed = room()
    world = confirmed.world
    world.reset(0, 1)
    world.run_for(0.01)
    confirmed.ask(0, confirm_s=1.0)
    while received(confirmed) == [0] and outcomes(confirmed)[-1] is None:
        world.run_for(0.0001)
    world.cut(0, 1, mode=CutMode.BREAK)  # the answer is in flight
    assert received(confirmed) == [0, 1]
    assert settle(confirmed) is Outcome.UNKNOWN


@pytest.mark.parametrize("has_unrouted", [False, True])
def test_unsent_message_is_refused_when_its_hold_ends(has_unrouted: bool) -> None:
    """The holds for nodes 1 and 2 end together. Node 3 relays probes, so both stay visible."""
    world = World(1, 4, config=Config(resume_s=3.0))
    publisher = world.slots[0]
    for i in (1, 2):
        world.join(i, "room")
        world.open_scope(i, "tenant")
        world.join(i, "jobs", group="workers", scope="tenant")
    world.run_for(5.0)
    world.cut(0, {1, 2}, mode=CutMode.BREAK)
    world.run_for(0.01)
    ticket = publisher.confirm(Outgoing("default", "room", b"news"), 600.0)
    if has_unrouted:  # the publisher cannot learn the queue groups of this scope
        world.open_scope(0, "tenant")
        world.publish(0, "jobs", b"job", scope="tenant")
    world.run_for(2.0)
    assert publisher.dispatcher.late_routing.has_unrouted("tenant") == has_unrouted
    assert not ticket.ready

    world.run_for(2.0)
    assert set(world.states(0).values()) == {"alive"}
    assert ticket.ready
    assert [*ticket.owners.values()] == [Outcome.REFUSED_NO_LINK] * 2


# ---------------------------------------------------------------- owners that end


def test_restart_of_an_owner_settles_open_messages() -> None:
    confirmed = room()
    world = confirmed.world
    confirmed.ask(0, confirm_s=60.0)
    world.restart(1)  # the message is in flight
    assert settle(confirmed) is Outcome.UNKNOWN
    assert received(confirmed) == []


def test_message_never_sent_to_a_restarted_owner_is_refused() -> None:
    confirmed = room()
    world = confirmed.world
    world.cut(0, 1, mode=CutMode.BREAK)
    world.run_for(0.1)
    confirmed.ask(0, confirm_s=60.0)
    world.restart(1)
    world.heal()
    assert settle(confirmed) is Outcome.REFUSED_RESTARTED
    assert received(confirmed) == []


def test_delivery_whose_acknowledgement_is_lost_at_a_goodbye_is_not_refused() -> None:
    confirmed = room()
    world = confirmed.world
    confirmed.ask(0, confirm_s=60.0)
    world.cut(1, 0, one_way=True)  # no answer comes back
    world.run_for(0.2)
    assert received(confirmed) == [0, 1]
    world.heal()
    world.goodbye(1)
    assert settle(confirmed) is Outcome.UNKNOWN


# ---------------------------------------------------------------- limits


def test_full_queue_is_refused_on_a_new_link() -> None:
    confirmed = room()
    world = confirmed.world
    world.slots[1].full = {"c0"}
    confirmed.ask(0, confirm_s=5.0)
    world.cut(0, 1, mode=CutMode.BREAK)
    world.heal()
    assert settle(confirmed) is Outcome.REFUSED_FULL
    assert (resent(confirmed), received(confirmed)) == (1, [0])


def test_acknowledgements_are_forgotten_once_received() -> None:
    confirmed = room()
    world = confirmed.world
    for _ in range(100):
        confirmed.ask(0, confirm_s=5.0)
        world.run_for(0.002)
    world.run_for(1.0)
    publisher, owner = world.slots
    assert not publisher.dispatcher.questions.open
    assert not [*publisher.sender.unacknowledged(), *owner.sender.unacknowledged()]
    assert confirmed.verdict().acknowledged == 101


# ---------------------------------------------------------------- planted bugs

_suspended_publisher = partial(
    test_suspended_publisher_delivers_nothing_twice, clock_stands=True, frames_first=True
)

SCENARIOS: dict[Plant, Callable[[], None]] = {
    received_count_forgotten_with_the_link: (
        test_message_that_is_repeated_after_its_delivery_is_dropped
    ),
    received_count_forgotten_at_a_purge: _suspended_publisher,
    resent_flag_ignored: test_message_that_is_repeated_after_its_delivery_is_dropped,
    late_frames_delivered: test_late_copy_of_a_delivered_message_is_dropped,
    new_link_reported_as_delivery: test_full_queue_is_refused_on_a_new_link,
    sequence_reused_after_re_admission: test_owner_that_was_forgotten_receives_new_messages,
    question_number_reused_after_a_timeout: test_late_answer_does_not_settle_the_next_message,
    unanswered_message_called_refused: (
        test_delivery_whose_acknowledgement_is_lost_at_a_goodbye_is_not_refused
    ),
    sent_message_withdrawn: test_held_message_that_was_sent_meanwhile_is_not_refused,
    messages_in_flight_dropped_with_the_link: (
        test_message_lost_with_its_link_is_repeated_on_the_next_one
    ),
    resend_request_ignored: test_message_lost_on_a_working_link_is_repeated,
    answers_dropped_with_the_hold: test_acknowledgement_outlasts_the_hold_for_its_publisher,
}
"""The scenario that detects each bug."""


@pytest.mark.parametrize("plant", SCENARIOS)
def test_planted_bug_is_noticed_by_a_scenario(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        SCENARIOS[plant]()
