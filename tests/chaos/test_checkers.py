"""The checkers on planted histories: each sees its bug, and nothing where there is none."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.chaos import exits, gaps, queue, setfull
from tests.chaos.history import (
    Began,
    Ended,
    Entry,
    Fault,
    History,
    Join,
    Publication,
    Read,
    Received,
    Removal,
    load,
)

A, B, C = "aa" * 16, "bb" * 16, "cc" * 16


def join(at: float, node_id: str, serial: int, client: str = "ann") -> Join:
    return Join(at, at + 0.1, node_id, "room", client, serial)


def read(at: float, node_id: str, *serials: int, settled: int | None = None) -> Read:
    return Read(at, at + 0.1, node_id, serials, settled=settled)


def removal(at: float, node_id: str, *seen: int, **more: object) -> Removal:
    plain = Removal(at, at + 0.1, node_id, "room", seen, exact=True)
    return replace(plain, **more)  # type: ignore[arg-type]


def quiet(at: float, point: int, *serials: int, who: tuple[str, ...] = (A, B)) -> list[Entry]:
    return [read(at + n, node_id, *serials, settled=point) for n, node_id in enumerate(who)]


BEGIN: list[Entry] = [Began(0, A, "a"), Began(0, B, "b")]


# -------------------------------------------------------------------- set-full


def test_valid_history_reports_propagation_times() -> None:
    verdict = setfull.check(
        [
            *BEGIN,
            join(1, A, 1),
            read(1.5, B),
            read(2.5, B, 1),
            read(3, A, 1),
            removal(4, B, 1),
            read(5, A, 1),  # not yet heard
            read(6, A),
            join(7, A, 2),
            *quiet(10, 0, 2),
        ]
    )
    assert verdict.valid, verdict.why
    assert (verdict.elements, verdict.known, verdict.stable, verdict.quiet_points) == (2, 2, 2, 1)
    assert verdict.latencies_s == pytest.approx([0.0, 0.4])
    assert verdict.latency_s(0.5) == pytest.approx(0.4)


def test_an_empty_test_never_passes() -> None:
    assert not setfull.check([]).valid
    assert not setfull.check([*BEGIN, *quiet(1, 0)]).valid
    assert not setfull.check([*BEGIN, join(1, A, 1), read(2, A, 1)]).valid  # no quiet point
    assert not queue.check([]).valid
    assert not gaps.check([]).valid


def test_member_lost_at_a_reader_that_had_seen_it() -> None:
    history = [*BEGIN, join(1, A, 1), read(2, B, 1), read(3, B), *quiet(4, 0, 1)]
    verdict = setfull.check(history)
    assert verdict.lost == {1}
    assert not verdict.valid
    assert "held, not at" in verdict.why[0]


def test_hidden_is_not_lost() -> None:
    hidden = Read(3, 3.1, B, (), hidden=(1,))
    assert setfull.check([*BEGIN, join(1, A, 1), read(2, B, 1), hidden, *quiet(4, 0, 1)]).valid


def test_member_lost_at_its_own_node() -> None:
    assert setfull.check([*BEGIN, join(1, A, 1), read(2, A), *quiet(4, 0, 1)]).lost == {1}


def test_member_that_never_reached_a_reader_is_lost() -> None:
    points = [read(4, A, 1, settled=0), read(5, B, settled=0)]
    verdict = setfull.check([*BEGIN, join(1, A, 1), *points])
    assert verdict.lost == {1}
    assert verdict.unequal == 1


def test_hidden_at_a_quiet_point_is_lost() -> None:
    points = [read(4, A, 1, settled=0), Read(5, 5.1, B, (), hidden=(1,), settled=0)]
    assert setfull.check([*BEGIN, join(1, A, 1), *points]).lost == {1}


def test_members_of_a_killed_node_must_disappear() -> None:
    history = [*BEGIN, join(1, A, 1), join(1, B, 2), read(2, B, 1, 2), Ended(3, A, "killed")]
    assert setfull.check([*history, read(4, B, 2), *quiet(5, 0, 2, who=(B,))]).valid
    ghosts = setfull.check([*history, *quiet(5, 0, 1, 2, who=(B,))])
    assert ghosts.resurrected == {1}


def test_uncertain_removal_allows_both_results() -> None:
    gone = Removal(3, 3.6, B, "room", (1,), exact=True, certain=False)  # B died before it answered
    history = [*BEGIN, join(1, A, 1), join(1, A, 2, "bob"), read(2, A, 1, 2), gone]
    history.append(Ended(3.5, B, "killed"))
    assert setfull.check([*history, *quiet(5, 0, 2, who=(A,))]).valid
    assert setfull.check([*history, *quiet(5, 0, 1, 2, who=(A,))]).valid


def test_a_removal_that_may_have_hit_the_next_membership() -> None:
    """B saw #1 and removed 'ann'; by then it may have been #2."""
    vague = removal(3, B, 1, owner=A, client="ann", exact=False)
    keep = join(1, A, 3, "bob")
    history = [*BEGIN, keep, join(1, A, 1), removal(2, A, 1, own=True), join(2.5, A, 2), vague]
    assert setfull.check([*history, *quiet(5, 0, 3)]).valid
    assert setfull.check([*history, *quiet(5, 0, 2, 3)]).valid
    exact = [replace(e, exact=True) if e is vague else e for e in history]
    assert setfull.check([*exact, *quiet(5, 0, 3)]).lost == {2}


def test_member_that_reappears_at_a_reader_is_resurrected() -> None:
    history = [*BEGIN, join(1, A, 1), join(1, A, 2, "bob"), read(2, B, 1, 2), removal(3, A, 1)]
    assert setfull.check([*history, read(4, B, 2), read(5, B, 2), *quiet(6, 0, 2)]).valid
    back = setfull.check([*history, read(4, B, 2), read(5, B, 1, 2), *quiet(6, 0, 2)])
    assert back.resurrected == {1}


def test_member_that_reappears_at_its_remover_is_resurrected() -> None:
    history = [*BEGIN, join(1, A, 1), join(1, A, 2, "bob"), removal(3, B, 1), read(4, B, 1, 2)]
    assert setfull.check([*history, *quiet(6, 0, 2)]).resurrected == {1}


def test_resurrected_at_a_quiet_point_and_after() -> None:
    history = [*BEGIN, join(1, A, 1), join(1, A, 2, "bob"), removal(3, B, 1)]
    assert setfull.check([*history, *quiet(6, 0, 1, 2)]).resurrected == {1}
    later = [*history, *quiet(6, 0, 2), Began(8, C, "c"), read(9, C, 1, 2), *quiet(10, 1, 2)]
    assert setfull.check(later).resurrected == {1}


def test_removal_known_only_to_dead_nodes_may_be_lost() -> None:
    history = [*BEGIN, join(1, A, 1), join(1, A, 2, "bob"), removal(3, B, 1), Ended(4, B, "killed")]
    assert setfull.check([*history, *quiet(6, 0, 1, 2, who=(A,))]).valid
    assert setfull.check([*history, *quiet(6, 0, 2, who=(A,))]).valid


def test_phantoms() -> None:
    history = [*BEGIN, join(1, A, 1)]
    assert setfull.check([*history, *quiet(6, 0, 1)]).valid
    assert setfull.check([*history, *quiet(6, 0, 1, 7)]).phantom
    assert setfull.check([*BEGIN, read(0.5, B, 1), join(1, A, 1), *quiet(6, 0, 1)]).phantom
    strange = Read(2, 2.1, B, (1,), strange=("who@nowhere",))
    assert setfull.check([*history, strange, *quiet(6, 0, 1)]).phantom == {"who@nowhere"}


# -------------------------------------------------------------------- the queue


def published(number: int, **owners: str) -> Publication:
    node_ids = {"a": A, "b": B, "c": C}
    said = {node_ids[name]: outcome for name, outcome in owners.items()}
    return Publication(1, 2, A, "room", number, confirmed=True, owners=said)


def taken(node_id: str, *messages: tuple[str, int]) -> Received:
    return Received(5, node_id, messages)


def test_a_queue_in_order() -> None:
    verdict = queue.check(
        [
            published(1, a="delivered 1", b="delivered 2"),
            published(2, b="unknown: no answer in time", c="refused: restarted"),
            taken(A, ("ann", 1)),
            taken(B, ("bob", 1), ("cid", 1), ("bob", 2)),
        ]
    )
    assert verdict.valid, verdict.why
    assert (verdict.acknowledged, verdict.received) == (3, 4)
    assert (verdict.unknown, verdict.refused) == (1, 1)


@pytest.mark.parametrize(
    ("what", "messages"),
    [
        ("lost", [("bob", 1)]),
        ("duplicated", [("bob", 1), ("cid", 1), ("bob", 1)]),
        ("unexpected", [("bob", 1), ("cid", 1), ("dan", 1)]),
        ("unexpected", [("bob", 1), ("cid", 1), ("bob", 9)]),
        ("unexpected", [("bob", 1), ("cid", 1), ("bob", 2)]),
    ],
)
def test_a_planted_bug_in_the_queue(what: str, messages: list[tuple[str, int]]) -> None:
    history: list[Entry] = [published(1, b="delivered 2"), published(2, b="refused: queue full")]
    verdict = queue.check([*history, taken(B, *messages)])
    assert getattr(verdict, what) == 1
    assert not verdict.valid
    assert what in verdict.why[0]


def test_messages_to_a_killed_node_are_not_judged() -> None:
    history: list[Entry] = [published(1, a="delivered 1", b="delivered 2"), taken(A, ("ann", 1))]
    assert queue.check(history).lost == 2
    verdict = queue.check([*history, Ended(3, B, "killed")])
    assert verdict.valid
    assert verdict.unjudged == 2
    assert queue.check([*history, Ended(3, B, "goodbye")]).unjudged == 2


def test_received_message_that_was_refused_is_unexpected() -> None:
    history: list[Entry] = [published(1, a="delivered 1", b="refused: restarted")]
    history += [taken(A, ("ann", 1)), taken(B, ("bob", 1)), Ended(6, B, "goodbye")]
    verdict = queue.check(history)
    assert verdict.unexpected == 1
    assert not verdict.valid


# -------------------------------------------------------------------- gaps


def announced(number: int, node_id: str = A) -> Publication:
    """Publication n happens at second n."""
    return Publication(number, number + 0.1, node_id, "news", number, subscribers=((B, "bob"),))


def stream(*items: float, at: float = 8) -> Received:
    """What bob read: an integer is a message, and a float the time of a call of `on_gap`."""
    messages: list[tuple[str, int]] = []
    calls: list[tuple[str, int, float]] = []
    for item in items:
        if isinstance(item, int):
            messages.append(("bob", item))
        else:
            calls.append(("bob", len(messages), item))
    return Received(at, B, tuple(messages), gaps=tuple(calls))


THREE: list[Entry] = [announced(1), announced(2), announced(3), *quiet(9, 0)]


@pytest.mark.parametrize(
    ("items", "signalled"),
    [
        ((1, 2, 3), 0),
        ((0.5, 1, 2, 2.5, 3), 0),
        ((1, 2.5, 3), 1),
        ((2.5, 1, 3), 1),
        ((1, 3.5), 2),
        ((1.5, 2, 3.5), 2),
    ],
)
def test_each_message_is_delivered_or_signalled(items: tuple[float, ...], signalled: int) -> None:
    verdict = gaps.check([*THREE, stream(*items)])
    assert verdict.valid, verdict.why
    assert (verdict.due, verdict.delivered, verdict.signalled) == (3, 3 - signalled, signalled)


@pytest.mark.parametrize(
    ("what", "items"),
    [
        pytest.param("silent", (1, 3), id="no call"),
        pytest.param("silent", (1, 2), id="no call for the last message"),
        pytest.param("silent", (1, 1.5, 3), id="a call before the publication"),
        pytest.param("silent", (1, 3, 3.5), id="a call behind a later message"),
        pytest.param("silent", (1, 2.5), id="a call for only the first of two"),
        pytest.param("reordered", (1, 3, 2), id="out of order"),
        pytest.param("reordered", (1, 3.5, 3, 2), id="out of order behind a call"),
    ],
)
def test_a_planted_bug_in_the_stream(what: str, items: tuple[float, ...]) -> None:
    verdict = gaps.check([*THREE, stream(*items)])
    assert getattr(verdict, what) == 1
    assert not verdict.valid
    assert what in verdict.why[0]


def test_stream_continues_across_reads() -> None:
    assert gaps.check([*THREE, stream(1, at=2), stream(2.5, 3)]).valid
    assert gaps.check([*THREE, stream(1, 3, at=4), stream(4.5)]).silent == 1


def test_only_later_messages_of_the_same_publisher_must_follow_the_call() -> None:
    assert gaps.check([*THREE, announced(4, C), stream(1, 4, 4.5, 3)]).valid


def test_call_of_another_client_signals_nothing() -> None:
    other = Received(7, B, (), gaps=(("cid", 0, 2.5),))
    assert gaps.check([*THREE, other, stream(1, 3)]).silent == 1


def test_member_that_the_publisher_did_not_know_is_owed_nothing() -> None:
    history = [replace(announced(1), subscribers=()), announced(2), *quiet(9, 0), stream(2)]
    assert gaps.check(history).valid


def test_killed_publisher_may_lose_only_its_last_messages() -> None:
    killed = Ended(4, A, "killed")
    verdict = gaps.check([*THREE, killed, stream(1)])
    assert (verdict.valid, verdict.unjudged) == (True, 2)
    assert gaps.check([*THREE, killed, stream(1, 3)]).silent == 1
    assert gaps.check([*THREE, Ended(4, A, "goodbye"), stream(1)]).silent == 2
    assert gaps.check([*THREE, Ended(20, A, "killed"), stream(1)]).silent == 2


def test_subscriber_that_ended_may_miss_only_the_last_messages() -> None:
    history = [*THREE[:3], Ended(8.5, B, "killed"), *quiet(9, 0, who=(A,))]
    assert gaps.check([*history, stream(1)]).valid
    assert gaps.check([*history, stream(1, 3)]).silent == 1


# -------------------------------------------------------------------- exits


def test_exits() -> None:
    history: list[Entry] = [join(1, A, 1), join(1, A, 2, "bob")]
    history += [removal(2, B, 1), removal(2, A, 2, own=True)]
    one = Received(5, A, (), exits=(("ann", "room"),))
    assert exits.check([*history, one]).valid
    assert exits.check(history).missing == 1
    assert exits.check([*history, one, one]).extra == 1
    assert exits.check([*history, one, Received(6, A, (), exits=(("bob", "room"),))]).extra == 1
    both = removal(2, B, 2)  # it left, and was removed: at most one
    assert exits.check([*history, both, one]).valid
    assert exits.check([*history, both, one, Received(6, A, (), exits=(("bob", "room"),))]).valid


# -------------------------------------------------------------------- the file


def test_history_round_trips_through_its_file(tmp_path: Path) -> None:
    entries: list[Entry] = [
        *BEGIN,
        join(1, A, 1),
        removal(2, B, 1, owner=A, client="ann"),
        Read(3, 4, A, (1, 2), (3,), ("strange",), settled=2),
        published(1, a="delivered 1"),
        Received(5, A, (("ann", 1),), (("ann", "room"),)),
        announced(2),
        stream(1, 2.5, 3),
        Fault(6, "cut", ("a", "b"), 2.5, {"loss": 0.1}),
        Ended(7, B, "killed"),
    ]
    path = tmp_path / "history.jsonl"
    history = History(path)
    history.extend(entries)
    history.close()
    assert load(path) == entries == list(history)
