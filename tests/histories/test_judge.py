"""The judge notices each kind of damage, and allows exactly the losses that the manual allows."""

import logging
import re
from functools import partial
from pathlib import Path

import pytest

from crdtpubsub._runtime.reports.losses import LOSSES
from tests.chaos.history import as_line
from tests.histories import records
from tests.histories.__main__ import main
from tests.histories.damage import DAMAGES, check_judge
from tests.histories.history import History
from tests.histories.judge import RULES, judge
from tests.histories.outages import Outages
from tests.histories.records import DRIVER
from tests.histories.settings import (
    ALL,
    HOSTS,
    JOBS,
    KEYS,
    NEWS,
    OUTBOX_BYTES,
    POOLS,
    RESUME_S,
    RPC,
    TASKS,
    meeting,
)
from tests.histories.synthetic import (
    FEED_READER,
    GUESTS,
    INBOX,
    POOL,
    POOL_WORKER,
    SHARDED_INBOX,
    SHIFT,
    Builder,
    healthy_history,
)

SILENT = {"silent_job_loss"}
NEEDLESS = {"needless_job_loss"}


def broken_rules(builder: Builder) -> set[str]:
    return set(judge(builder.build()).violations)


def broken_job_rules(builder: Builder, **backlog) -> set[str]:
    builder.add_traffic(**backlog)
    return set(judge(builder.build(), ["silent_job_loss", "needless_job_loss"]).violations)


def lose_jobs(builder: Builder, at: float, count: int = 1) -> None:
    """Add jobs of `h1` for `h2` that never arrive."""
    for index in range(count):
        builder.send("h1", JOBS, at + index / 100, to=["h2"], lost_at=["h2"])


def plain_words(text: str) -> str:
    without_links = re.sub(r"\]\([^)]*\)", "", text)
    return " ".join(re.findall(r"\w+", without_links.lower()))


@pytest.mark.parametrize("rule", RULES)
def test_rule_quotes_the_manual(rule: str) -> None:
    root = Path(__file__).parents[2]
    sources = [*root.glob("docs/**/*.md"), *root.glob("crdtpubsub/_api/*.py")]
    manual = plain_words(" ".join(path.read_text("utf-8") for path in sources))
    for quote in re.findall(r'"([^"]+)"', RULES[rule].__doc__):
        for part in quote.split("[...]"):
            is_in_manual = plain_words(part) in manual
            assert is_in_manual, part


def test_healthy_history_obeys_all_rules() -> None:
    assert judge(healthy_history()).violations == {}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_is_noticed(damage: str) -> None:
    assert check_judge(healthy_history(), [damage]) == {damage: "noticed"}


def test_each_rule_has_a_damage() -> None:
    assert {rule for rule, *_ in DAMAGES.values()} == set(RULES)


@pytest.mark.parametrize(
    ("pause_s", "size_bytes", "has_gap", "expected"),
    [
        (5, 0, True, {"needless_loss"}),
        (5, OUTBOX_BYTES, True, {"needless_loss"}),
        (11, 0, True, {"needless_loss"}),
        (11, OUTBOX_BYTES, True, set()),
        (11, OUTBOX_BYTES, False, {"silent_loss"}),
        (RESUME_S + 1, 0, True, set()),
        (RESUME_S + 1, 0, False, {"silent_loss"}),
    ],
)
def test_loss_needs_a_long_outage_or_a_full_buffer_and_a_gap(
    pause_s: float, size_bytes: int, has_gap: bool, expected: set[str]
) -> None:
    builder = Builder()
    builder.pause("h2", 30, 30 + pause_s)
    builder.send("h1", ALL, 31, lost_at=["h2"], size_bytes=size_bytes)
    if has_gap:
        builder.add("h2", records.GapSignalled(INBOX, at=30.1 + pause_s))
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(
    ("name", "periods", "is_allowed"),
    [
        ("pause", [(10, 23)], False),
        ("pause", [(10, 14), (19, 23)], False),
        ("pause", [(10, 14), (19, 40)], False),
        ("pause", [(10, 26)], True),
        ("pause", [(10, 18), (19, 27)], True),
        ("broker_restart", [(10, 21)], False),
        ("broker_restart", [(10, 23)], True),
    ],
)
def test_outage_must_outlast_resume_s_with_its_reconnect(name, periods, is_allowed):
    builder = Builder()
    for since, until in periods:
        builder.add(DRIVER, records.Fault(name, since, "h2" if name == "pause" else None, at=until))
    builder.send("h1", ALL, 12, lost_at=["h2"])
    builder.send("h1", ALL, 41)
    builder.add("h2", records.GapSignalled(INBOX, at=periods[0][1] + 0.1))
    assert broken_rules(builder) == (set() if is_allowed else {"needless_loss"})


@pytest.mark.parametrize(
    ("size_bytes", "expected"),
    [(OUTBOX_BYTES, {"needless_loss"}), (0, {"needless_loss", "needless_gap"})],
)
def test_slow_peer_loses_nothing_even_at_a_full_buffer(size_bytes, expected):
    delay_s = 0.7
    builder = Builder()
    builder.send("h1", ALL, 30)
    builder.send("h1", ALL, 31, size_bytes=size_bytes, delay_s=delay_s)
    builder.send("h1", ALL, 31.1, lost_at=["h2"], delay_s=delay_s)
    builder.add("h2", records.GapSignalled(INBOX, at=31.1 + delay_s))
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(("size_bytes", "expected"), [(OUTBOX_BYTES, set()), (0, {"endless_wait"})])
def test_wait_may_time_out_only_behind_a_full_buffer(size_bytes, expected):
    builder = Builder()
    builder.send("h1", ALL, 30, size_bytes=size_bytes)
    builder.call("h2", "met", 31, error="TimeoutError", text="the members of h1 have not arrived")
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(
    ("caller", "missing", "at", "is_allowed"),
    [
        ("h2", "h3", 35, True),
        ("h1", "h3", 35, False),
        ("h2", "h4", 35, False),
        ("h2", "h3", 80, False),
    ],
)
def test_only_a_throttled_node_waits_longer_for_a_killed_one(caller, missing, at, is_allowed):
    builder = Builder()
    builder.throttle("h2")
    builder.kill("h3", 20)
    builder.call(caller, "synced", at, error="NotSeenError", text=f"not confirmed by: {missing}")
    assert breaks("endless_wait", builder) != is_allowed


def test_end_of_another_process_does_not_prolong_the_detection_of_a_killed_one():
    builder = Builder()
    builder.throttle("h2")
    builder.kill("h3", 20)
    builder.kill("h4", 62)
    builder.call("h2", "synced", 80, error="NotSeenError", text="not confirmed by: h3")
    assert breaks("endless_wait", builder)


def test_loss_after_the_last_gap_is_silent() -> None:
    builder = Builder()
    builder.pause("h2", 30, 60)
    builder.add("h2", records.GapSignalled(INBOX, at=60.1))
    builder.send("h1", ALL, 60.2, lost_at=["h2"])
    assert broken_rules(builder) == {"silent_loss"}


@pytest.mark.parametrize(("warns", "expected"), [(True, set()), (False, {"silent_loss"})])
def test_script_that_exits_while_cut_off_must_warn(warns: bool, expected: set[str]) -> None:
    builder = Builder()
    builder.add(DRIVER, records.Fault("cut", 30, ways=[["script0", "h2"]], at=40))
    builder.start("script0", at=31)
    builder.send("script0", ALL, 31.1, lost_at=["h2"])
    builder.add("script0", records.Closing(at=31.2))
    if warns:
        builder.add("script0", records.Logged(logging.WARNING, "dropped 1 message", at=35))
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(("changes", "expected"), [(1, {"silent_loss"}), (3, set())])
def test_script_overlooks_nodes_only_from_the_old_primary(changes: int, expected: set[str]) -> None:
    builder = Builder()
    builder.add(DRIVER, records.Fault("primary_pause", 28, at=30))
    builder.start("script0", at=30)
    builder.add("script0", *[records.Event("BrokerChanged", "", at=30.1)] * changes)
    builder.add("h2", records.Event("BrokerChanged", "", at=31))
    builder.send("script0", ALL, 32, lost_at=["h2"])
    builder.add("script0", records.Closing(at=32.1))
    assert broken_rules(builder) == expected


def test_first_sharded_job_must_survive_a_short_pause() -> None:
    builder = Builder()
    builder.pause("h2", 30, 33)
    builder.send("h1", TASKS["h2"], 30.5, to=[])
    assert broken_job_rules(builder) == SILENT


@pytest.mark.parametrize(
    ("names_group", "has_members", "joined_at", "expected"),
    [
        (False, False, 30.1, set()),
        (True, False, 30.1, SILENT),
        (False, True, 30.1, SILENT),
        (False, False, 20, SILENT),
    ],
)
def test_only_a_message_for_an_unknown_group_reaches_nobody(
    names_group, has_members, joined_at, expected
):
    builder = Builder()
    worker = builder.work_shift("h2", joined_at, 50)
    builder.add("h2", records.JoinedGroup(worker, "new", at=joined_at))
    builder.short_outage("h3", 30, 31)
    called = {"target": "new", "names_group": names_group}
    builder.call("h3", "job", 31.1, called, owners={"h2": "queued"}, has_members=has_members)
    assert broken_job_rules(builder) == expected


def test_receipt_that_names_the_group_promises_the_job():
    builder = Builder()
    builder.call("h3", "job", 30, {"target": "new"}, has_members=False, is_kept=True)
    assert broken_job_rules(builder) == SILENT


def test_refusal_in_the_receipt_reports_a_job_for_a_new_worker():
    builder = Builder()
    builder.work_shift("h2", 30.1, 50)
    builder.short_outage("h3", 30, 31)
    owners = {"h2": "refused: lagging"}
    builder.call("h3", "job", 31.1, {"target": SHIFT}, owners=owners, has_members=False)
    assert not breaks("silent_job_loss", builder)


@pytest.mark.parametrize(("killed", "expected"), [("h1", set()), ("h2", SILENT), ("h3", SILENT)])
def test_job_may_die_only_with_its_publisher(killed: str, expected: set[str]) -> None:
    builder = Builder()
    lose_jobs(builder, 30)
    builder.kill(killed, 30.005)
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(
    ("pause_s", "killed_after_s", "expected"),
    [(0, 0.5, set()), (0, 5, SILENT), (0, 32, SILENT), (8, 7, set()), (8, 32, SILENT)],
)
def test_kill_excuses_only_a_job_that_was_on_its_way(pause_s, killed_after_s, expected):
    builder = Builder()
    if pause_s:
        builder.pause("h2", 11, 11 + pause_s)
    lose_jobs(builder, 12)
    builder.kill("h1", 12 + killed_after_s)
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(("channel", "expected"), [(JOBS, SILENT), (ALL, {"silent_loss"})])
def test_sigterm_of_the_publisher_excuses_no_loss(channel, expected):
    builder = Builder()
    builder.send("h1", channel, 30, to=["h2"] if channel == JOBS else HOSTS, lost_at=["h2"])
    builder.drain("h1", 30.005, by_signal=True)
    builder.warn("h1", LOSSES["unread_jobs"].format(count=1, who="client 'inbox'"), 30.1)
    assert broken_rules(builder) - {"divergence"} == expected


@pytest.mark.parametrize(("ended", "is_allowed"), [(HOSTS, True), (HOSTS[:4], False)])
def test_sigterm_leaves_jobs_on_the_disk_only_if_no_service_stays(ended, is_allowed):
    builder = Builder(transport="redis")
    for host in ended:
        builder.drain(host, 30, by_signal=True)
    builder.start("script0", at=35)
    builder.warn("script0", "took up 1 saved job(s)", 36, "jobs_taken_up")
    assert breaks("needless_warning", builder) != is_allowed


def test_later_kill_of_the_publisher_excuses_no_job_even_without_other_messages():
    builder = Builder()
    lose_jobs(builder, 12)
    builder.kill("h1", 44)
    assert breaks("silent_job_loss", builder)


@pytest.mark.parametrize(("caught_up_at", "expected"), [(50, set()), (30, SILENT)])
def test_kill_excuses_a_job_in_a_backlog_unless_it_was_overtaken(caught_up_at, expected):
    builder = Builder()
    builder.throttle("h2")
    lose_jobs(builder, 12)
    builder.kill("h1", 45)
    assert broken_job_rules(builder, lagging="h2", until=caught_up_at) == expected


@pytest.mark.parametrize(
    ("error", "is_hidden", "expected"),
    [("", False, SILENT), ("", True, set()), ("DrainError", False, set())],
)
def test_flush_proves_that_a_job_had_left_its_killed_publisher(error, is_hidden, expected):
    builder = Builder()
    builder.throttle("h2")
    lose_jobs(builder, 12)
    if is_hidden:
        builder.add("h1", records.Event("PeerDown", "h2", at=12.5))
    builder.call("h1", "flush", 13, error=error)
    builder.kill("h1", 45)
    assert broken_job_rules(builder, lagging="h2", until=50) == expected


@pytest.mark.parametrize(
    ("kills", "expected"),
    [
        ({"h2": 31}, SILENT),
        ({"h2": 31, "h3": 32}, set()),
        ({"h2": 31, "h3": 45}, SILENT),
        ({"h2": 45, "h3": 46}, SILENT),
    ],
)
def test_job_of_a_script_dies_only_with_both_of_its_copies(kills, expected):
    builder = Builder()
    builder.start("script0", at=30)
    builder.call("script0", "job", 30.1, {"target": JOBS}, owners={"h2": "queued"})
    builder.add("script0", records.Closing(at=30.2))
    for host, at in kills.items():
        builder.kill(host, at)
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(("ways", "expected"), [([["h2", "h3"]], set()), ([["h3", "h4"]], SILENT)])
def test_only_a_cut_of_its_owner_leaves_a_job_with_one_copy(ways, expected):
    builder = Builder()
    builder.start("script0", at=30)
    builder.call("script0", "job", 30.1, {"target": JOBS}, owners={"h2": "queued"})
    builder.add("script0", records.Closing(at=30.2))
    builder.add(DRIVER, records.Fault("cut", 29, ways=ways, at=35))
    builder.kill("h2", 31)
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(("paused", "expected"), [("h2", set()), ("h3", SILENT)])
def test_pause_of_a_third_node_excuses_no_job_that_was_lent(paused, expected):
    builder = Builder()
    builder.pause(paused, 11, 25)
    lose_jobs(builder, 12)
    builder.kill("h1", 20)
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(("paused", "is_allowed"), [("h2", True), ("h4", False)])
def test_only_a_worker_that_was_cut_off_runs_the_original_after_the_repeat(paused, is_allowed):
    builder = Builder()
    builder.pause(paused, 29, 55)
    number = builder.send("h1", JOBS, 30, to=["h2"], delay_s=25)
    builder.add("h3", records.Received(INBOX, "h1", number, redelivered=True, at=50))
    assert breaks("unmarked_repeat", builder) != is_allowed


@pytest.mark.parametrize(("outcome", "is_allowed"), [("delivered", False), ("unknown", True)])
def test_confirmed_job_keeps_the_order_of_its_key(outcome, is_allowed):
    builder = Builder()
    called = {"target": KEYS, "key": 7, "wait_s": 5}
    number = builder.call("h1", "job", 30, called, owners={"h2": outcome})
    builder.send("h1", KEYS, 31, to=["h2"], key=7)
    builder.add("h2", records.Received(INBOX, "h1", number, at=32))
    assert breaks("wrong_key_order", builder) != is_allowed


@pytest.mark.parametrize(
    ("transport", "killed_at", "expected"),
    [("mesh", 15, set()), ("mesh", 25, SILENT), ("redis", 25, set()), ("redis", 50, SILENT)],
)
def test_job_for_a_dead_worker_dies_with_a_publisher_that_had_not_noticed(
    transport, killed_at, expected
):
    builder = Builder(transport=transport)
    builder.kill("h2", 11)
    lose_jobs(builder, 12)
    builder.kill("h1", killed_at)
    assert broken_job_rules(builder) == expected


WORKER_FAULTS = {
    "drain before": lambda builder: builder.drain("h2", 11.9),
    "drain after": lambda builder: builder.drain("h2", 12.1),
    "SIGTERM": lambda builder: builder.drain("h2", 12.1, by_signal=True),
    "kill before": lambda builder: builder.kill("h2", 11),
    "kill after": lambda builder: builder.kill("h2", 12.1),
    "long pause": lambda builder: builder.pause("h2", 10, 35),
    "full buffer": lambda builder: builder.send("h1", ALL, 12, size_bytes=OUTBOX_BYTES, delay_s=1),
}


@pytest.mark.parametrize("channel", [KEYS, TASKS["h2"], JOBS])
@pytest.mark.parametrize("fault", WORKER_FAULTS)
@pytest.mark.parametrize(("is_reported", "expected"), [(False, SILENT), (True, NEEDLESS)])
def test_no_fault_of_a_worker_and_no_report_excuses_a_job(is_reported, expected, fault, channel):
    builder = Builder()
    builder.send("h1", channel, 12, to=["h2"], lost_at=["h2"], key=7 if channel == KEYS else None)
    WORKER_FAULTS[fault](builder)
    if is_reported:
        builder.add("h1", records.Event("Lost", "h2", at=40))
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize("drained", [[], ["h0", "h1"]])
def test_job_survives_a_worker_that_unsubscribes_also_without_another(drained):
    builder = Builder()
    builder.work_shift("h2", 20, 30)
    builder.send("h3", SHIFT, 30, to=["h2"], lost_at=["h2"])
    for host in drained:
        builder.drain(host, 25)
    assert broken_job_rules(builder) == SILENT


@pytest.mark.parametrize(("is_finished", "expected"), [(True, set()), (False, SILENT)])
def test_job_that_was_started_must_also_be_finished(is_finished, expected):
    builder = Builder()
    number = builder.call("h3", "job", 30, {"target": POOL}, owners={"h1": "queued"})
    builder.add("h1", records.Received(POOL_WORKER, "h3", number, takes_time=True, at=30.1))
    if is_finished:
        builder.add("h1", records.Finished(POOL_WORKER, at=30.2))
    builder.kill("h1", 30.3)
    assert broken_job_rules(builder) == expected


def drain_and_pause(builder: Builder, drained_at: float) -> None:
    builder.drain("h1", drained_at)
    builder.pause("h2", 40, 45)


def drain_keeper_and_pause(builder: Builder, paused: str, paused_at: float) -> None:
    builder.pause(paused, paused_at, paused_at + 8)
    builder.drain("h4", paused_at + 4)


REPEAT_CAUSES = {
    "keeper exits, owner is paused": (lambda x: drain_keeper_and_pause(x, "h1", 30.1), True),
    "the same long after the run": (lambda x: drain_keeper_and_pause(x, "h1", 40), False),
    "keeper exits, another is paused": (lambda x: drain_keeper_and_pause(x, "h0", 30.1), False),
    "exit during a pause": (lambda builder: drain_and_pause(builder, 41), True),
    "exit long before a pause": (lambda builder: drain_and_pause(builder, 30.5), False),
    "drain that times out": (lambda x: x.call("h2", "drain", 21, error="DrainError"), True),
    "drain that fails later": (lambda x: x.call("h2", "drain", 29, error="DrainError"), False),
    "none": (lambda builder: None, False),
    "kill of the worker": (lambda builder: builder.kill("h2", 30.5), True),
    "kill of the publisher": (lambda builder: builder.kill("h1", 30.5), True),
    "later kill": (lambda builder: builder.kill("h2", 40), False),
    "earlier kill": (lambda builder: builder.kill("h4", 20), False),
    "drain": (lambda builder: builder.drain("h2", 30.5), False),
    "SIGTERM": (lambda builder: builder.drain("h2", 30.5, by_signal=True), True),
    "later SIGTERM": (lambda builder: builder.drain("h2", 35, by_signal=True), False),
    "short outage": (lambda builder: builder.short_outage("h2", 30, 31), False),
    "short pause": (lambda builder: builder.pause("h2", 30, 35), False),
    "long pause": (lambda builder: builder.pause("h2", 30, 30 + RESUME_S), True),
}


@pytest.mark.parametrize("redelivered", [True, False])
@pytest.mark.parametrize("cause", REPEAT_CAUSES)
def test_repeat_needs_a_kill_or_a_long_silence_and_its_mark(cause, redelivered):
    builder = Builder()
    number = builder.send("h1", JOBS, 30, to=["h2"])
    builder.add("h3", records.Received(INBOX, "h1", number, redelivered=redelivered, at=50))
    inject, is_allowed = REPEAT_CAUSES[cause]
    inject(builder)
    assert breaks("needless_repeat", builder) != is_allowed
    assert breaks("unmarked_repeat", builder) != redelivered


@pytest.mark.parametrize(("drains", "is_allowed"), [(True, True), (False, False)])
def test_warning_of_a_returned_message_needs_a_service_that_closes(drains, is_allowed):
    builder = Builder()
    if drains:
        builder.drain("h2", 30)
    builder.warn("h1", LOSSES["returned"].format(count=1, who="channel 'keys'"), 31)
    assert ("needless_warning" not in broken_rules(builder)) == is_allowed


@pytest.mark.parametrize("disconnected", ["h1", "h2"])
def test_drain_misses_no_job_because_of_a_short_outage(disconnected):
    builder = Builder()
    builder.short_outage(disconnected, 11, 12.4)
    lose_jobs(builder, 12)
    builder.drain("h2", 12.5)
    builder.add("h1", records.Event("Lost", "h2", at=13))
    assert broken_job_rules(builder) == NEEDLESS


def lose_messages_for_unknown_group(builder: Builder, at: float, count: int) -> None:
    """Add messages that `h1` holds for `h2`, whose members it does not know yet."""
    for index in range(count):
        called = {"target": TASKS["h2"]}
        builder.call("h1", "job", at + index / 100, called, held=["h2"], has_members=False)


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([("Lost", 90, 1)], SILENT),
        ([("Lost", 30, 49)], SILENT),
        ([("Lost", 90, 50)], set()),
        ([("Lost", 10.5, 50)], SILENT),
        ([("Lost", 30, 20), ("Lost", 31, 30)], set()),
    ],
)
def test_events_must_count_the_messages_for_an_unknown_group(reports, expected):
    builder = Builder()
    builder.pause("h2", 10, 35)
    lose_messages_for_unknown_group(builder, 11, count=50)
    builder.add("h1", *[records.Event(name, "h2", count, at=at) for name, at, count in reports])
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(
    ("in_event", "warning", "drain_error", "expected"),
    [
        (0, "closed, and dropped messages: 1 for h3, 3 for h2", "", set()),
        (0, "closed, and dropped messages: 3 for h3, 2 for h2", "", SILENT),
        (2, "closed, and dropped messages: 2 for h2", "", SILENT),
        (0, "a warning about something else", "", SILENT),
        (0, LOSSES["lost_jobs"].format(count=3, who="h2"), "", set()),
        (0, "", "messages not acknowledged after 5.0 s: 3 by h2; the node is closed", set()),
        (0, "", "messages not acknowledged after 5.0 s: 2 by h2; the node is closed", SILENT),
    ],
)
def test_reports_at_exit_must_count_them_too(in_event, warning, drain_error, expected):
    builder = Builder()
    builder.pause("h2", 10, 18)
    lose_messages_for_unknown_group(builder, 11, count=3)
    builder.drain("h1", 12)
    builder.add("h1", records.Event("Lost", "h2", in_event, at=16))
    builder.warn("h1", warning, 16)
    builder.call("h1", "drain", 16, error="DrainError" if drain_error else "", text=drain_error)
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(("outcome", "expected"), [("delivered", SILENT), ("unknown", set())])
def test_confirmed_job_survives_its_worker(outcome, expected):
    builder = Builder()
    builder.call("h1", "job", 12, {"target": JOBS, "wait_s": 5}, owners={"h2": outcome})
    builder.kill("h2", 12.5)
    assert broken_job_rules(builder) == expected


@pytest.mark.parametrize(
    ("lasting_s", "other_fault", "is_allowed"),
    [
        (1.4, None, False),
        (1.6, None, True),
        (1.4, records.Fault("pause", 29, "h3", at=33), True),
        (1.4, records.Fault("pause", 15, "h3", at=20), False),
        (1.4, records.Fault("short_outage", 32, host="h3", at=33), True),
        (1.4, records.Fault("short_outage", 34, host="h3", at=35), False),
        (1.4, records.Stalled(30.5, at=31), True),
    ],
)
def test_short_outage_is_harmless_unless_another_fault_overlaps(lasting_s, other_fault, is_allowed):
    builder = Builder()
    builder.short_outage("h2", 30, 30 + lasting_s)
    if other_fault:
        builder.add(DRIVER, other_fault)
    builder.add("h1", records.Event("PeerDown", "h2", at=30.5))
    builder.call("h1", "request", 30.5, {"target": "h2", "wait_s": 12}, error="UnreachableError")
    builder.call("h1", "list", 30.5, {"target": NEWS}, members=["h0", "h1", "h3", "h4"])
    builder.send("h1", KEYS, 30.5, to=["h3"], key=7)
    builder.send("h1", KEYS, 60, to=["h2"], key=7)
    harms = {
        "hidden_in_short_outage",
        "key_moved_in_short_outage",
        "request_failed_in_short_outage",
        "partial_list",
    }
    assert broken_rules(builder) == (set() if is_allowed else harms)


@pytest.mark.parametrize("is_worker_killed", [True, False])
def test_disconnected_caller_gets_a_reply_from_a_channel(is_worker_killed: bool) -> None:
    builder = Builder()
    builder.short_outage("h1", 30, 31)
    if is_worker_killed:
        builder.kill("h3", 30.5)
    builder.call("h1", "request", 30.5, {"target": RPC, "wait_s": 12}, error="UnreachableError")
    assert ("request_failed_in_short_outage" not in broken_rules(builder)) == is_worker_killed


@pytest.mark.parametrize(("gap_at", "expected"), [(31.2, set()), (40, {"needless_gap"})])
def test_short_outage_causes_a_gap_only_at_the_reconnect(gap_at, expected):
    builder = Builder()
    builder.short_outage("h2", 30, 31)
    builder.add("h2", records.GapSignalled(INBOX, at=gap_at))
    assert broken_rules(builder) == expected


def test_short_outages_do_not_add_up_to_a_long_one() -> None:
    builder = Builder()
    for since in range(30, 50, 4):
        builder.short_outage("h2", since, since + 1)
    builder.send("h1", ALL, 38.5, lost_at=["h2"])
    builder.add("h2", records.GapSignalled(INBOX, at=39.1))
    assert broken_rules(builder) == {"needless_loss"}


@pytest.mark.parametrize(("warns", "expected"), [(True, set()), (False, {"silent_job_loss"})])
def test_key_may_lack_an_owner_before_the_seed_runs(warns: bool, expected: set[str]) -> None:
    builder = Builder()
    builder.start("script0", at=0.3)
    builder.call("script0", "job", 0.4, {"target": KEYS})
    builder.add("script0", records.Closing(at=20))
    if warns:
        builder.warn("script0", "key_without_owner", 0.41)
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(
    ("wait_s", "seed_runs", "is_allowed"),
    [(1, False, True), (1, True, False), (None, False, False)],
)
def test_confirmed_message_may_reach_nobody_while_no_seed_runs(wait_s, seed_runs, is_allowed):
    builder = Builder()
    if not seed_runs:
        builder.kill("h0", at=20)
        builder.add("h0-1", records.Started(31, "h0-1", "h0", True, at=31.01))
    builder.start("script0", at=30)
    builder.call("script0", "broadcast", 30.1, {"target": ALL, "wait_s": wait_s})
    builder.add("script0", records.Closing(at=90))
    assert ("silent_loss" not in broken_rules(builder)) == is_allowed


@pytest.mark.parametrize(("started_at", "is_late"), [(25, True), (29.9, False)])
def test_only_a_peer_that_was_running_delays_a_confirmed_call(started_at, is_late):
    builder = Builder()
    builder.start("script0", at=started_at)
    builder.add("h1", records.Event("PeerUp", "script0", at=30))
    history = History(builder.build())
    finds = partial(Outages(history).finds_running_peer, history.processes["h1"])
    assert (finds(30, 31), finds(35, 36)) == (is_late, False)


@pytest.mark.parametrize(("paused", "expected"), [("h3", set()), ("h2", {"wrong_order"})])
def test_first_job_may_be_overtaken_only_if_rerouted(paused: str, expected: set[str]) -> None:
    builder = Builder()
    builder.pause(paused, 29, 30.4)
    builder.start("script0", at=30)
    builder.send("script0", JOBS, 30.1, to=["h2"], delay_s=1)
    builder.send("script0", ALL, 30.2, delay_s=0.5)
    builder.add("script0", records.Closing(at=30.3))
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(("is_hidden", "expected"), [(True, set()), (False, {"false_flush"})])
def test_flush_skips_only_hidden_nodes(is_hidden: bool, expected: set[str]) -> None:
    builder = Builder()
    builder.pause("h2", 30, 38)
    builder.send("h1", JOBS, 31, to=["h2"], delay_s=7.1)
    if is_hidden:
        builder.add("h1", records.Event("PeerDown", "h2", at=34))
    builder.call("h1", "flush", 36)
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(("pause_s", "expected"), [(8, set()), (1, {"partial_list"})])
def test_list_omits_only_members_that_may_be_hidden(pause_s: float, expected: set[str]) -> None:
    builder = Builder()
    builder.pause("h4", 30, 30 + pause_s)
    builder.call("h1", "list", 29.9 + pause_s, {"target": NEWS}, members=list(HOSTS[:4]))
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(
    ("pause_s", "warns", "has_gap", "is_allowed"),
    [
        (8, True, False, True),
        (8, False, False, False),
        (8, False, True, False),
        (1, True, False, False),
        (RESUME_S + 1, False, True, True),
    ],
)
def test_exit_overtakes_only_at_an_unreachable_node_and_with_a_warning(
    pause_s: float, warns: bool, has_gap: bool, is_allowed: bool
) -> None:
    builder, channel, until = Builder(), meeting("default", "h1"), 30 + pause_s
    builder.invite("h1", channel, "h2", 29)
    builder.pause("h2", 30, until)
    builder.send_to_guests("h1", channel, 30.1, to=[])
    builder.leave("h1", channel, "h2", until - 0.5, count=1)
    builder.exit("h2", channel, until + 0.1)
    if warns:
        builder.warn("h1", "removal_overtakes", until - 0.5)
    if has_gap:
        builder.add("h2", records.GapSignalled(GUESTS["default"], at=until))
    assert broken_rules(builder) == (set() if is_allowed else {"early_exit"})


@pytest.mark.parametrize("error", ["", "UnreachableError"])
def test_removal_need_not_count_an_unanswered_join(error: str) -> None:
    builder, channel = Builder(), meeting("default", "h1")
    builder.pause("h2", 28, 31)
    builder.call("h1", "invite", 29, {"target": channel, "node_ids": ["h2"]}, error=error)
    builder.leave("h1", channel, "h2", 30, count=0)
    builder.exit("h2", channel, 31.1)
    assert ("wrong_removal_count" in broken_rules(builder)) == (not error)


def test_member_that_stays_must_get_all_messages() -> None:
    builder, channel = Builder(), meeting("default", "h1")
    builder.invite("h1", channel, "h2", 29)
    builder.send_to_guests("h1", channel, 30, to=[])
    assert broken_rules(builder) == {"silent_loss"}


@pytest.mark.parametrize(
    ("scope", "is_hidden", "warns", "is_allowed"),
    [
        ("full", False, False, False),
        ("full", False, True, False),
        ("full", True, False, False),
        ("full", True, True, True),
        ("sharded", False, False, False),
        ("sharded", True, False, True),
    ],
)
def test_script_overlooks_only_members_that_were_hidden_at_its_start(
    scope: str, is_hidden: bool, warns: bool, is_allowed: bool
) -> None:
    builder = Builder()
    builder.pause("h2" if is_hidden else "h3", 20, 35)
    builder.start("script0", at=30)
    builder.leave("script0", meeting(scope, "script0"), "h2", 30.1, count=0)
    if warns:
        builder.warn("script0", "removal_incomplete", 30.1)
    builder.add("script0", records.Closing(at=30.2))
    assert broken_rules(builder) == (
        set() if is_allowed else {"missing_exit", "wrong_removal_count"}
    )


@pytest.mark.parametrize(("peer", "is_allowed"), [("script1", True), ("h0", False)])
def test_del_channel_must_warn_of_a_hidden_node_that_a_peer_knows(
    peer: str, is_allowed: bool
) -> None:
    builder, channel = Builder(), meeting("full", "script0")
    builder.pause("h2", 20, 35)
    for script in ("script0", "script1"):
        builder.start(script, at=30)
        builder.add(script, records.Closing(at=31))
    builder.add("script0", records.Event("PeerUp", peer, at=30.05))
    builder.call("script0", "del_channel", 30.1, {"target": channel}, count=4)
    for host in {*HOSTS} - {"h2"}:
        builder.exit(host, channel, 30.2)
    assert ("missing_exit" not in broken_rules(builder)) == is_allowed


@pytest.mark.parametrize(("warns", "expected"), [(True, set()), (False, {"missing_exit"})])
def test_script_that_exits_with_an_unsent_removal_must_warn(
    warns: bool, expected: set[str]
) -> None:
    builder = Builder()
    builder.start("script0", at=30)
    builder.add(DRIVER, records.Fault("cut", 31, ways=[["script0", host] for host in HOSTS], at=40))
    builder.leave("script0", meeting("full", "script0"), "h2", 32, count=1)
    builder.add("script0", records.Closing(at=33))
    if warns:
        builder.warn("script0", "removal_unsent", 37)
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(
    ("scope", "has_left", "is_allowed"),
    [("sharded", False, True), ("sharded", True, False), ("full", False, False)],
)
def test_removal_fails_only_for_a_silent_owner_in_a_sharded_scope(
    scope: str, has_left: bool, is_allowed: bool
) -> None:
    builder, channel = Builder(), meeting(scope, "h1")
    builder.invite("h1", channel, "h2", 29)
    builder.pause("h2", 30, 45)
    if has_left:
        builder.add("h1", records.Event("PeerLeft", "h2", at=30))
    builder.leave("h1", channel, "h2", 31, error="UnreachableError")
    assert broken_rules(builder) == (set() if is_allowed else {"needless_removal_error"})


@pytest.mark.parametrize(("warns_at", "is_allowed"), [(41, True), (32, False), (60, False)])
def test_token_is_skipped_only_after_ten_seconds_and_with_a_warning(
    warns_at: float, is_allowed: bool
) -> None:
    builder = Builder()
    builder.pause("h2", 30, 42)
    builder.send_token("h1", 31, {"old": True}, read_at=42.1)
    builder.warn("h1", "token_unconfirmed", warns_at)
    assert broken_rules(builder) == (set() if is_allowed else {"message_before_token"})


@pytest.mark.parametrize(("hidden_at", "is_allowed"), [(42, True), (35, False)])
def test_token_member_is_down_only_if_hidden_after_the_arrival(
    hidden_at: float, is_allowed: bool
) -> None:
    builder = Builder()
    builder.send_token("h1", 31, {"new": False}, read_at=42.1)
    builder.add("h2", records.Event("PeerDown", "h1", at=hidden_at))
    assert broken_rules(builder) == (set() if is_allowed else {"hidden_token_member"})


@pytest.mark.parametrize("is_paused", [True, False])
def test_stall_without_a_pause_is_reported_as_starvation(is_paused: bool) -> None:
    builder = Builder()
    builder.add("h1", records.Stalled(30, at=32))
    if is_paused:
        builder.pause("h1", 30, 32)
    assert ("STARVED" in judge(builder.build()).summary()) != is_paused


def test_command_judges_a_saved_history(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    history = healthy_history()
    for process, own in history.items():
        (tmp_path / f"{process}.jsonl").write_text("".join(f"{as_line(each)}\n" for each in own))
    assert records.load(tmp_path) == history
    assert main(["--judge", str(tmp_path)]) == main(["--tamper", str(tmp_path)]) == 0
    with (tmp_path / "driver.jsonl").open("a") as file:
        print(as_line(records.Crashed("h1", "segmentation fault", at=5)), file=file)
    assert main(["--judge", str(tmp_path)]) == 1
    assert "5.00  h1: segmentation fault" in capsys.readouterr().out


@pytest.mark.parametrize(("took_s", "expected"), [(2.0, {"needless_gap"}), (4.0, set())])
def test_slow_first_subscribe_of_a_distant_node_excuses_no_gap(
    took_s: float, expected: set[str]
) -> None:
    builder = Builder(round_trip_s=0.15)
    builder.start("script0", at=40)
    builder.add("script0", records.Subscribed(7, 40.1, ["room0"], at=40.1 + took_s))
    builder.add("script0", records.GapSignalled(7, at=45), records.Closing(at=46))
    assert broken_rules(builder) == expected


def seed_ends_after_a_start(round_trip_s: float, after_s: float) -> Builder:
    """`script0` starts at 30 s. The seed is killed `after_s` later, and returns at 60 s."""
    builder = Builder(round_trip_s)
    builder.start("script0", at=30)
    builder.kill("h0", at=30 + after_s)
    builder.add("h0-1", records.Started(60, "h0-1", "h0", True, at=60.01))
    builder.add("script0", records.Closing(at=90))
    return builder


@pytest.mark.parametrize(
    ("round_trip_s", "after_s", "is_allowed"),
    [(0.15, 1.7, True), (0.15, 1.9, False), (0.0, 0.1, False)],
)
def test_list_may_be_partial_if_the_seed_ends_within_a_distant_handshake(
    round_trip_s: float, after_s: float, is_allowed: bool
) -> None:
    """The handshake takes 12 round trips, or 1.8 s."""
    builder = seed_ends_after_a_start(round_trip_s, after_s)
    builder.call("script0", "list", 35, {"target": NEWS}, members=[])
    assert ("partial_list" not in broken_rules(builder)) == is_allowed


@pytest.mark.parametrize(
    ("round_trip_s", "after_s", "is_allowed"),
    [(0.15, 1.7, True), (0.15, 2.9, False), (0.0, 0.9, True), (0.0, 1.7, False)],
)
def test_first_message_may_be_lost_if_the_seed_ends_within_a_handshake_for_long(
    round_trip_s: float, after_s: float, is_allowed: bool
) -> None:
    builder = seed_ends_after_a_start(round_trip_s, after_s)
    builder.send("script0", ALL, 30.1, lost_at=["h2"])
    assert ("silent_loss" not in broken_rules(builder)) == is_allowed


@pytest.mark.parametrize(
    ("round_trip_s", "after_s", "is_fault"),
    [(0.15, 2.7, True), (0.15, 2.9, False), (0.0, 0.9, True), (0.0, 1.1, False)],
)
def test_seed_that_ends_within_a_distant_handshake_is_a_fault_of_discovery(
    round_trip_s: float, after_s: float, is_fault: bool
) -> None:
    """Any run allows a second for what is in flight. A distant one adds the handshake's 1.8 s."""
    history = History(seed_ends_after_a_start(round_trip_s, after_s).build())
    faults = Outages(history).of_discovery(history.processes["script0"], history.processes["h1"])
    assert [(fault.name, fault.at) for fault in faults] == [("no seed", 60.01)] * is_fault


@pytest.mark.parametrize(("lasting_s", "ends_at"), [(1.0, [22.8]), (1.6, [])])
def test_short_outage_of_a_distant_node_includes_its_reconnect(
    lasting_s: float, ends_at: list[float]
) -> None:
    builder = Builder(round_trip_s=0.15)
    builder.short_outage("h1", 20, 20 + lasting_s)
    short = Outages(History(builder.build())).short
    assert [outage.at for outage in short] == pytest.approx(ends_at)


# ---------------------------------------------------------------- workers with a prefetch


@pytest.mark.parametrize(("killed_at", "expected"), [(30.5, set()), (35, SILENT)])
def test_waiting_job_survives_its_publisher_without_a_flush(killed_at, expected):
    builder = Builder()
    builder.send_to_pool("h3", 30)
    builder.kill("h3", killed_at)
    assert broken_job_rules(builder) == expected


def test_waiting_job_survives_the_workers_of_its_group():
    builder = Builder()
    builder.send_to_pool("h3", 30)
    for worker in ("h0", "h1"):
        builder.drain(worker, 31)
    builder.add("h3", records.Event("Lost", "h0", at=31 + RESUME_S))
    assert broken_job_rules(builder) == NEEDLESS


@pytest.mark.parametrize(("first", "expected"), [("job", set()), ("broadcast", {"wrong_order"})])
def test_broadcast_overtakes_a_waiting_job_but_not_the_reverse(first, expected):
    builder = Builder()
    job_at, broadcast_at = (30, 30.1) if first == "job" else (30.1, 30)
    builder.send_to_pool("h3", job_at, read_at=61 - job_at)
    number = builder.call("h3", "broadcast", broadcast_at, {"target": POOLS[POOL]})
    for worker in ("h0", "h1"):
        builder.add(worker, records.Received(POOL_WORKER, "h3", number, at=61 - broadcast_at))
    assert broken_rules(builder) == expected


@pytest.mark.parametrize(("queued", "expected"), [(1, set()), (2, {"exceeded_prefetch"})])
def test_not_even_a_flush_exceeds_the_prefetch(queued, expected):
    builder = Builder()
    builder.send_to_pool("h3", 30, read_at=30.2, queued=queued)
    builder.send_to_pool("h3", 30.01, read_at=30.3)
    builder.call("h3", "flush", 30.1)
    assert broken_rules(builder) == expected


@pytest.mark.parametrize("has_fault", [False, True])
def test_job_waits_beside_an_idle_worker_only_in_a_fault(has_fault):
    builder = Builder()
    builder.send_to_pool("h3", 30, read_at=35)
    if has_fault:
        builder.pause("h3", 30.1, 35)
    assert broken_rules(builder) == (set() if has_fault else {"job_waits_for_free_worker"})


def test_job_is_not_refused_while_a_long_one_waits():
    builder = Builder()
    builder.send_to_pool("h3", 30, read_at=30.5, size_bytes=OUTBOX_BYTES)
    builder.call("h3", "job", 30.1, {"target": POOL}, owners={"h0": "refused: full queue"})
    assert broken_rules(builder) == NEEDLESS | {"needless_failure"}


@pytest.mark.parametrize(
    ("other", "expected"), [("queued", set()), ("refused: lagging", {"refused_but_arrived"})]
)
def test_only_an_accepted_job_may_move_to_a_node_that_was_refused(other, expected):
    builder = Builder()
    owners = {"h0": other, "h1": "refused: lagging"}
    number = builder.call("h3", "job", 30, {"target": POOL}, owners=owners)
    builder.add("h1", records.Received(POOL_WORKER, "h3", number, at=30.5))
    assert set(judge(builder.build(), ["refused_but_arrived"]).violations) == expected


# ---------------------------------------------------------------- readers that pace


@pytest.mark.parametrize(
    ("pause_s", "has_gap", "expected"),
    [
        (RESUME_S + 1, True, set()),
        (RESUME_S + 1, False, {"silent_loss"}),
        (RESUME_S - 2, True, {"needless_loss", "needless_gap"}),
    ],
)
def test_reader_that_paces_loses_a_message_only_in_a_stall(pause_s, has_gap, expected):
    builder = Builder()
    builder.send_to_feed(30, read_at=30.1)
    builder.send_to_feed(31, read_at=None)
    builder.send_to_feed(32, read_at=30.1 + pause_s)
    if has_gap:
        builder.add("h2", records.GapSignalled(FEED_READER, at=30.09 + pause_s))
    assert broken_rules(builder) == expected


@pytest.mark.parametrize("lost_at", [10.5, 51])
def test_stall_excuses_no_earlier_or_later_message(lost_at):
    builder = Builder()
    for at in (10, 11, 50, 52):
        builder.send_to_feed(at, read_at=at + 0.1)
    builder.send_to_feed(lost_at, read_at=None)
    builder.add("h2", records.GapSignalled(FEED_READER, at=lost_at + 0.1))
    assert breaks("needless_loss", builder)


@pytest.mark.parametrize(("is_overtaken", "expected"), [(False, set()), (True, {"silent_loss"})])
def test_killed_reader_misses_only_the_end_of_its_queue(is_overtaken, expected):
    builder = Builder()
    builder.send_to_feed(30, read_at=None)
    builder.send_to_feed(31, read_at=32 if is_overtaken else None)
    builder.kill("h2", 45)
    builder.add_traffic()
    assert set(judge(builder.build(), ["silent_loss"]).violations) == expected


def test_call_that_waits_for_credit_is_sent_when_it_returns():
    builder = Builder()
    builder.send_to_feed(20, read_at=None, waits_s=10)
    builder.send("h1", ALL, 21)
    builder.add(DRIVER, records.Fault("cut", 29, ways=[["h1", "h2"]], at=60))
    builder.add("h2", records.GapSignalled(FEED_READER, at=60.1))
    assert broken_rules(builder) == set()


@pytest.mark.parametrize(("waits_s", "is_allowed"), [(RESUME_S, True), (2 * RESUME_S, False)])
def test_wait_for_credit_is_bounded(waits_s, is_allowed):
    builder = Builder()
    builder.send_to_feed(20, read_at=60, waits_s=waits_s)
    assert breaks("hang", builder) != is_allowed


@pytest.mark.parametrize(
    ("by_signal", "closing_at", "is_allowed"),
    [(True, 32, True), (True, 38, False), (False, 32, False)],
)
def test_sigterm_ends_a_call_while_the_nodes_still_close(by_signal, closing_at, is_allowed):
    builder = Builder()
    builder.add("h1", records.Called(1, "synced", 3, at=30))
    builder.drain("h1", closing_at, by_signal=by_signal)
    builder.warn("h1", "closed, and dropped messages", 40)
    assert breaks("hang", builder) != is_allowed


@pytest.mark.parametrize(("filled_at", "is_allowed"), [(30, True), (45, False)])
def test_wait_for_a_full_buffer_can_follow_the_wait_for_credit(filled_at, is_allowed):
    builder = Builder()
    builder.send_to_feed(20, read_at=60, waits_s=2 * RESUME_S)
    builder.send("h1", ALL, filled_at, size_bytes=OUTBOX_BYTES)
    assert breaks("hang", builder) != is_allowed


@pytest.mark.parametrize(
    ("named", "waits_s", "is_allowed"), [("h2", 16, True), ("h3", 16, False), ("h2", 5, False)]
)
def test_slow_reader_warning_names_a_reader_that_has_paced(named, waits_s, is_allowed):
    builder = Builder()
    builder.send_to_feed(20, read_at=37, waits_s=waits_s)
    builder.warn("h1", f"client 'x' of {named} has slowed channel 'feed'", 35, "slow_reader")
    assert broken_rules(builder) == (set() if is_allowed else {"false_slow_reader"})


# ---------------------------------------------------------------- backlogs


def with_backlog(cause: str, until: float = 50) -> Builder:
    """`h2` reads a message of 29 s only at `until`, unless the cause is `no lag`."""
    builder = Builder()
    if cause in ("throttle", "no lag"):
        builder.throttle("h2")
    if cause == "starvation":
        builder.starve(28, lag_s=0.5)
    if cause != "no lag":
        builder.lag("h2", 29, until)
    return builder


def breaks(rule: str, builder: Builder) -> bool:
    return bool(judge(builder.build(), [rule]).violations)


only_in_a_backlog = pytest.mark.parametrize(
    ("cause", "is_allowed"),
    [("throttle", True), ("starvation", True), ("no lag", False), ("unexplained", False)],
)


@only_in_a_backlog
@pytest.mark.parametrize(
    ("rule", "operation", "target"),
    [
        ("endless_wait", "met", ""),
        ("endless_wait", "synced", ""),
        ("needless_failure", "flush", ""),
        ("needless_failure", "list", NEWS),
        ("needless_failure", "request", "h2"),
    ],
)
def test_call_times_out_only_in_a_backlog(rule, operation, target, cause, is_allowed):
    builder = with_backlog(cause)
    builder.call("h1", operation, 35, {"target": target}, error="TimeoutError")
    assert breaks(rule, builder) != is_allowed


@pytest.mark.parametrize(("target", "at"), [("h3", 35), ("h2", 55)])
def test_backlog_excuses_no_call_to_another_node_or_at_another_time(target, at):
    builder = with_backlog("throttle")
    builder.call("h1", "request", at, {"target": target}, error="TimeoutError")
    assert breaks("needless_failure", builder)


@only_in_a_backlog
@pytest.mark.parametrize("took_s", [RESUME_S, RESUME_S + 4])
def test_subscribe_waits_up_to_resume_s_only_in_a_backlog(took_s, cause, is_allowed):
    builder = with_backlog(cause)
    builder.add("h1", records.Called(1, "subscribe", 5, at=30), records.Returned(1, at=30 + took_s))
    assert breaks("hang", builder) != (is_allowed and took_s == RESUME_S)


@only_in_a_backlog
@pytest.mark.parametrize("closed_at", [50, 70])
def test_close_waits_only_until_a_backlog_ends(closed_at, cause, is_allowed):
    builder = with_backlog(cause)
    builder.add("h1", records.Called(1, "close", 13, at=30), records.Returned(1, at=closed_at))
    assert breaks("hang", builder) != (is_allowed and closed_at == 50)


@only_in_a_backlog
@pytest.mark.parametrize("took_s", [5, 10.5])
def test_sharded_removal_times_out_only_in_a_backlog(cause, is_allowed, took_s):
    builder = with_backlog(cause)
    called = records.Called(1, "leave", 20, meeting("sharded", "h1"), node_ids=["h2"], at=30)
    builder.add("h1", called, records.Returned(1, "UnreachableError", at=30 + took_s))
    assert breaks("needless_removal_error", builder) != (is_allowed and took_s > 10)


@pytest.mark.parametrize(("caller", "is_allowed"), [("h2", True), ("h1", False)])
def test_only_a_throttled_node_subscribes_slowly_without_a_backlog(caller, is_allowed):
    builder = with_backlog("no lag")
    builder.add(caller, records.Called(1, "subscribe", 5, at=30), records.Returned(1, at=40))
    assert breaks("hang", builder) != is_allowed


@pytest.mark.parametrize(
    ("size_bytes", "has_gap", "expected"),
    [
        (OUTBOX_BYTES, True, set()),
        (OUTBOX_BYTES, False, {"silent_loss"}),
        (0, True, {"needless_loss"}),
    ],
)
def test_long_backlog_loses_a_message_only_from_a_full_buffer(size_bytes, has_gap, expected):
    builder = with_backlog("throttle", until=60)
    builder.send("h1", ALL, 30, size_bytes=size_bytes, delay_s=30, to=["h2"])
    builder.send("h1", ALL, 50, lost_at=["h2"])
    builder.send("h1", ALL, 61)
    if has_gap:
        builder.add("h2", records.GapSignalled(INBOX, at=60.1))
    violations = judge(builder.build(), ["silent_loss", "needless_loss"]).violations
    assert {rule for rule, found in violations.items() if 50 in dict(found)} == expected


def test_short_backlog_loses_no_message_even_at_a_full_buffer():
    builder = with_backlog("throttle", until=34)
    builder.send("h1", ALL, 29)
    builder.send("h1", ALL, 30, size_bytes=OUTBOX_BYTES, delay_s=4)
    builder.send("h1", ALL, 31, lost_at=["h2"], delay_s=3)
    builder.send("h1", ALL, 35)
    builder.add("h2", records.GapSignalled(INBOX, at=34.1))
    assert 31 in dict(judge(builder.build(), ["needless_loss"]).violations["needless_loss"])


@pytest.mark.parametrize(("caught_up_at", "is_allowed"), [(50, True), (20, False)])
def test_subscriber_may_leave_before_its_backlog_arrives(caught_up_at, is_allowed):
    builder = Builder()
    builder.add("h2", records.Subscribed(7, 1, ["room0"], at=1), records.Unsubscribing(7, at=40))
    builder.call("h1", "broadcast", 12, {"target": "room0"})
    builder.add_traffic(lagging="h2", until=caught_up_at)
    assert breaks("silent_loss", builder) != is_allowed


@only_in_a_backlog
@pytest.mark.parametrize("warns", [True, False])
def test_script_gives_up_on_a_peer_only_in_a_backlog_and_with_a_warning(warns, cause, is_allowed):
    builder = with_backlog(cause)
    builder.start("script0", at=35)
    builder.send("script0", ALL, 35.1, lost_at=["h2"])
    builder.call("script0", "job", 35.1, {"target": JOBS}, held=["h2"], has_members=False)
    builder.add("script0", records.Closing(at=35.2))
    if warns:
        builder.warn("script0", "closed, and dropped messages: 2 for h2", 39)
    expected = {"needless_loss", "needless_job_loss"} if warns else {"silent_loss", *SILENT}
    found = broken_rules(builder) - {"needless_warning"}
    assert found == (set() if warns and is_allowed else expected)


@pytest.mark.parametrize("cause", ["throttle", "starvation"])
def test_drain_that_times_out_in_a_backlog_loses_no_job(cause):
    builder = with_backlog(cause, until=39)
    lose_jobs(builder, 35)
    builder.drain("h2", 40)
    builder.call("h2", "drain", 40, error="DrainError")
    builder.add("h1", records.Event("Lost", "h2", at=45))
    assert breaks("needless_job_loss", builder)


@pytest.mark.parametrize(("caught_up_at", "is_allowed"), [(50, True), (20, False)])
def test_reply_is_lost_only_if_a_later_message_has_arrived(caught_up_at, is_allowed):
    builder = Builder()
    builder.add("h2", records.Called(1, "request", 20, "h1", wait_s=20, at=12))
    builder.add("h2", records.Returned(1, error="TimeoutError", at=32))
    builder.add("h1", records.Replying("h2", 1, at=12.1))
    builder.add_traffic(lagging="h2", until=caught_up_at)
    assert breaks("lost_reply", builder) != is_allowed


@pytest.mark.parametrize(
    ("is_throttled", "listed_at", "is_allowed"),
    [(True, 31, True), (True, 29, False), (True, 39, False), (False, 31, False)],
)
def test_list_omits_a_throttled_owner_only_while_it_is_down(is_throttled, listed_at, is_allowed):
    builder = Builder()
    if is_throttled:
        builder.throttle("h4")
    builder.add("h1", records.Event("PeerDown", "h4", at=30), records.Event("PeerUp", "h4", at=34))
    builder.call("h1", "list", listed_at, {"target": NEWS}, members=list(HOSTS[:4]))
    assert breaks("partial_list", builder) != is_allowed


@pytest.mark.parametrize("is_throttled", [True, False])
@pytest.mark.parametrize("is_cut_off", [True, False])
def test_job_stays_saved_only_if_a_throttled_owner_missed_a_goodbye(is_throttled, is_cut_off):
    builder = Builder()
    if is_throttled:
        builder.throttle("h1")
    if is_cut_off:
        builder.pause("h1", 31, 40)
    number = builder.send("h1", JOBS, 30, to=["h2"], lost_at=["h2"])
    builder.drain("h2", 35)
    builder.add("recovery", records.Recovered("h1", number))
    assert breaks("stranded_job", builder) != (is_throttled and is_cut_off)


@only_in_a_backlog
def test_backlog_delays_a_join_a_waiting_job_and_a_stream(cause, is_allowed):
    builder = with_backlog(cause)
    builder.start("script0", at=31)
    builder.add("script0", records.Subscribed(7, 32, [NEWS], at=32), records.Closing(at=60))
    builder.call("h2", "list", 40, {"target": NEWS}, members=list(HOSTS))
    builder.send_to_pool("h2", 30, read_at=35)
    builder.add("h1", records.StreamOpened("s", at=30))
    builder.add("h2", records.ReadBegan(5, "s", 0, at=31), records.ReadEnded(5, "lost", at=36))
    builder.warn("h1", "the queue of a client is full", 50)
    rules = {"partial_list", "job_waits_for_free_worker", "needless_stream_error"}
    assert broken_rules(builder) == (set() if is_allowed else {*rules, "needless_warning"})


@only_in_a_backlog
def test_request_fails_in_a_short_outage_only_in_a_backlog(cause, is_allowed):
    builder = with_backlog(cause)
    builder.short_outage("h1", 40, 41)
    builder.call("h1", "request", 40.5, {"target": "h2", "wait_s": 12}, error="TimeoutError")
    assert breaks("request_failed_in_short_outage", builder) != is_allowed


@only_in_a_backlog
def test_key_moves_in_a_short_outage_only_if_the_join_is_in_a_backlog(cause, is_allowed):
    builder = with_backlog(cause)
    builder.start("script0", at=30)
    builder.add("script0", records.Subscribed(7, 30, [], at=30), records.Closing(at=90))
    builder.add("script0", records.JoinedGroup(7, KEYS, at=30))
    builder.add("h2", records.Event("PeerUp", "script0", at=30.1))
    builder.short_outage("script0", 40, 41)
    builder.send("h2", KEYS, 40.5, to=["h3"], key=7)
    number = builder.send("h2", KEYS, 60, to=[], key=7)
    builder.add("script0", records.Received(7, "h2", number, at=60.1))
    assert breaks("key_moved_in_short_outage", builder) != is_allowed


@only_in_a_backlog
def test_stream_read_stays_open_only_in_a_backlog(cause, is_allowed):
    builder = with_backlog(cause, until=95)
    builder.add("h2", records.ReadBegan(5, "s", 0, at=31))
    assert breaks("needless_stream_error", builder) != is_allowed


@only_in_a_backlog
def test_new_node_waits_longer_for_the_owner_of_a_key_only_in_a_backlog(cause, is_allowed):
    builder = with_backlog(cause)
    builder.start("script0", at=30)
    builder.add("script0", records.Called(1, "job", 10, KEYS, key=7, at=45))
    builder.add("script0", records.Returned(1, owners={"h3": "queued"}, at=51))
    builder.add("h3", records.Received(INBOX, "script0", 1, at=51.01))
    builder.send("script0", ALL, 46)
    assert breaks("wrong_order", builder) != is_allowed


@pytest.mark.parametrize(("throttled", "is_allowed"), [("h2", True), ("h3", False)])
def test_no_outage_of_a_throttled_node_is_short(throttled, is_allowed):
    builder = Builder()
    builder.throttle(throttled)
    builder.short_outage("h2", 30, 31)
    builder.add("h1", records.Event("PeerDown", "h2", at=32))
    assert breaks("hidden_in_short_outage", builder) != is_allowed


@only_in_a_backlog
@pytest.mark.parametrize("token", ["token", ""])
def test_only_a_token_passes_a_backlog_on_to_its_publisher(token, cause, is_allowed):
    builder = with_backlog(cause)
    number = builder.call("h1", "broadcast", 35, {"target": NEWS, "token": token})
    builder.add("h3", records.Received(SHARDED_INBOX, "h1", number, at=45))
    builder.call("h1", "request", 40, {"target": "h3"}, error="TimeoutError")
    assert breaks("needless_failure", builder) != (is_allowed and bool(token))


@pytest.mark.parametrize(("key", "is_allowed"), [(7, True), (None, False)])
def test_job_with_a_key_may_wait_for_a_peer_that_was_just_found(key, is_allowed):
    builder = Builder()
    builder.start("script0", at=25)
    builder.add("h1", records.Event("PeerUp", "script0", at=30))
    builder.add("h1", records.Called(1, "job", 10, KEYS, key=key, at=30.1))
    builder.add("h1", records.Returned(1, owners={"h2": "queued"}, at=31))
    builder.add("h2", records.Received(INBOX, "h1", 1, at=31.01))
    builder.send("h1", ALL, 30.5)
    assert breaks("wrong_order", builder) != is_allowed


@pytest.mark.parametrize(
    ("took_s", "warns", "is_allowed"), [(10, True, True), (10, False, False), (2, True, False)]
)
def test_removal_is_incomplete_without_a_fault_only_after_ten_seconds(took_s, warns, is_allowed):
    builder, channel = Builder(), meeting("full", "script0")
    builder.start("script0", at=30)
    builder.add("script0", records.Called(1, "leave", 20, channel, node_ids=["h2"], at=30.1))
    builder.add("script0", records.Returned(1, count=0, at=30.1 + took_s), records.Closing(at=50))
    if warns:
        builder.warn("script0", "removal_incomplete", 30.1 + took_s)
    assert breaks("missing_exit", builder) != is_allowed


@pytest.mark.parametrize(
    ("named", "caught_up_at", "warns_at", "is_allowed"),
    [
        ("h2", 50, 31, True),
        ("h3", 50, 31, False),
        ("nobody", 50, 31, False),
        ("h2", 50, 20, False),
        ("h2", 22, 31, False),
    ],
)
def test_peer_behind_must_name_a_peer_that_has_lagged(named, caught_up_at, warns_at, is_allowed):
    builder = Builder()
    builder.throttle(named)
    builder.add_traffic(lagging="h2", until=caught_up_at)
    builder.warn("h1", f"h1: {named} at tcp://x is 20 s behind", warns_at, "peer_behind")
    assert broken_rules(builder) == (set() if is_allowed else {"false_peer_behind"})


@pytest.mark.parametrize(("started_at", "is_allowed"), [(0.05, True), (30, False)])
def test_key_may_lack_an_owner_at_a_broker_only_without_members(started_at, is_allowed):
    builder = Builder(transport="redis")
    builder.start("script0", at=started_at)
    builder.warn("script0", "key_without_owner", started_at + 0.02)
    assert breaks("needless_warning", builder) != is_allowed
