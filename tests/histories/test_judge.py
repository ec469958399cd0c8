"""Each rule notices its violation in a synthetic history, and allows only its own exceptions."""

import logging
import re
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from tests.histories import records
from tests.histories.__main__ import main
from tests.histories.damage import unnoticed_damages
from tests.histories.judge import RULES, judge
from tests.histories.settings import ALL, JOBS, RPC
from tests.histories.synthetic import INBOX, Builder

SCRIPT = "script0"
DROPPED = "closed, and dropped messages"


@pytest.fixture
def run():
    return Builder()


def broken(rule, unless=False):
    return set() if unless else {rule}


# -------------------------------------------------------------------- the judge


def plain_words(text):
    text = re.sub(r"\]\([^)]*\)", "", text)  # the target of a link
    return " ".join(re.findall(r"\w+", text)).lower()


@cache
def manual():
    root = Path(__file__).parents[2]
    sources = [*root.glob("docs/**/*.md"), *root.glob("crdtpubsub/_api/*.py")]
    return plain_words(" ".join(path.read_text("utf-8") for path in sources))


@pytest.mark.parametrize("rule", RULES)
def test_rule_quotes_the_manual(rule):
    quotes = re.findall(r'"([^"]+)"', RULES[rule].__doc__)
    parts = [part for quote in quotes for part in quote.split("[...]")]
    assert parts
    assert [part for part in parts if plain_words(part) not in manual()] == []


def test_healthy_history_obeys_all_rules_until_it_is_damaged(run):
    run.broadcast("h0")
    run.receive("h2", "h0", run.job("h0"))
    run.broadcast("h0")
    assert run.broken_rules() == set()
    assert unnoticed_damages(run.records) == []


@pytest.mark.parametrize("factor", [2**-20, 2**20])
def test_verdict_does_not_depend_on_durations(run, factor):
    run.broadcast("h1", lost_at="h2")
    run.fault("pause", "h2")
    run.job("h3")
    run.restart("h3", "kill")
    run.job("h4")
    assert run.broken_rules() == {"silent_loss", "lost_job"}
    before = judge(run.records).violations
    for journal in run.records.values():
        for record in journal:
            record.at *= factor
            if isinstance(record, records.Fault | records.Started):
                record.since *= factor
    scaled = {rule: [(at * factor, text) for at, text in found] for rule, found in before.items()}
    assert judge(run.records).violations == scaled


@pytest.mark.parametrize(("lost_at", "exit_code"), [("", 0), ("h2", 1)])
def test_command_judges_a_saved_history(run, lost_at, exit_code, tmp_path, capsys):
    run.broadcast("h1", lost_at=lost_at)
    run.end_round()
    for process, own_records in run.records.items():
        journal = records.Journal(tmp_path, process)
        for record in own_records:
            journal.add(record)
        journal.close()
    assert main(["--judge", str(tmp_path)]) == exit_code
    assert ("h2/0 lacks h1#10" in capsys.readouterr().out) == bool(lost_at)


# -------------------------------------------------------------------- messages that arrived


def test_request_that_two_workers_handle(run):
    number = run.call("h1", "request", {"target": RPC}, error="TimeoutError")
    run.receive("h2", "h1", number)
    run.receive("h3", "h1", number)
    assert run.broken_rules() == {"duplicate"}


@pytest.mark.parametrize("wrong", ["payload", "number", "channel"])
def test_wrong_message(run, wrong):
    target = "elsewhere" if wrong == "channel" else RPC
    number = run.call("h1", "request", {"target": target}, error="TimeoutError")
    run.receive("h2", "h1", -1 if wrong == "number" else number, is_intact=wrong != "payload")
    assert run.broken_rules() == {"wrong_message"}


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_only_concurrent_calls_may_swap(run, is_concurrent):
    first, second = records.Called(1, "send", "h2"), records.Called(2, "send", "h2")
    if is_concurrent:
        run.add("h1", first, second, records.Returned(1), records.Returned(2))
    else:
        run.add("h1", first, records.Returned(1), second, records.Returned(2))
    run.receive("h2", "h1", 2)
    run.receive("h2", "h1", 1)
    assert run.broken_rules() == broken("wrong_order", unless=is_concurrent)


@pytest.mark.parametrize(
    ("key", "chosen", "redelivered", "is_allowed"),
    [
        (1, "h2", False, False),
        (2, "h2", False, True),
        (1, "h3", False, True),
        (1, "h2", True, True),
    ],
    ids=["same key", "other key", "moved", "repeated"],
)
def test_jobs_of_one_key_keep_their_order(run, key, chosen, redelivered, is_allowed):
    first = run.job("h1", chosen, key=key)
    run.receive("h2", "h1", run.job("h1", key=1))
    run.receive("h2", "h1", first, redelivered=redelivered)
    assert run.broken_rules() == broken("wrong_key_order", unless=is_allowed)


def test_reply_to_another_request(run):
    run.call("h1", "request", {"target": RPC}, reply=["h1", -1])
    assert run.broken_rules() == {"wrong_reply"}


@pytest.mark.parametrize(
    "returned",
    [{"owners": {"h2": "refused: lagging"}}, {"error": "TimeoutError", "text": "nothing was sent"}],
)
def test_message_that_arrives_after_its_refusal(run, returned):
    run.receive("h2", "h1", run.call("h1", "send", {"target": "h2"}, **returned))
    assert run.broken_rules() == {"refused_but_arrived"}


@pytest.mark.parametrize("is_kept", [False, True])
def test_only_an_accepted_job_may_move_to_a_node_that_refused_it(run, is_kept):
    owners = {"h2": "refused: no link"}
    run.receive("h2", "h1", run.call("h1", "job", {"target": JOBS}, owners=owners, is_kept=is_kept))
    assert run.broken_rules() == broken("refused_but_arrived", unless=is_kept)


@pytest.mark.parametrize("ending", ["drain", "kill", "terminate"])
def test_only_a_signal_leaves_a_delivered_message_unread(run, ending):
    run.call("h1", "send", {"target": "h2", "wait_s": 1}, owners={"h2": "delivered"})
    run.restart("h2", ending)
    assert run.broken_rules() == broken("delivered_but_missing", unless=ending != "drain")


# -------------------------------------------------------------------- lost messages


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("loss", {"silent_loss"}),
        ("loss pause", {"silent_loss"}),
        ("gap loss", {"silent_loss"}),
        ("loss round gap", {"silent_loss"}),
        ("loss gap message", set()),
        ("loss message gap", {"late_gap"}),
        ("loss publisher_killed", set()),
        ("loss message publisher_killed", {"silent_loss"}),
        ("loss round publisher_killed", {"silent_loss"}),
        ("loss subscriber_drains", set()),
        ("loss message subscriber_drains", {"silent_loss"}),
        ("loss lost_event", {"silent_loss"}),
        ("loss lost_event publisher_drains", set()),
        ("loss publisher_drains", {"silent_loss"}),
        ("loss reject", {"silent_loss"}),
        ("loss reject publisher_drains", set()),
    ],
)
def test_loss_needs_a_report(run, steps, expected):
    actions = {
        "loss": lambda: run.broadcast("h1", lost_at="h2"),
        "message": lambda: run.broadcast("h1"),
        "gap": lambda: run.gap("h2"),
        "lost_event": lambda: run.add("h1", records.Event("Lost", "h2")),
        "pause": lambda: run.fault("pause", "h2"),
        "reject": lambda: run.fault("reject", way=["h1", "h2"]),
        "round": run.end_round,
        "publisher_killed": lambda: run.restart("h1", "kill"),
        "publisher_drains": lambda: run.restart("h1", "drain"),
        "subscriber_drains": lambda: run.restart("h2", "drain"),
    }
    for step in steps.split():
        actions[step]()
    assert run.broken_rules() == expected


@pytest.mark.parametrize("has_gap", [False, True])
def test_new_subscriber_may_get_its_gap_late(run, has_gap):
    """`subscribe` may have skipped the publisher."""
    run.add("h2", records.Subscribed(1, [ALL]))
    run.broadcast("h1")
    run.add("h2", records.Received(1, "h1", run.broadcast("h1")))
    if has_gap:
        run.gap("h2", subscription=1)
    assert run.broken_rules() == broken("silent_loss", unless=has_gap)


@pytest.mark.parametrize(
    ("warning", "is_allowed"),
    [("", False), (DROPPED, True), ("saved 3 unfinished job(s)", False)],
)
def test_script_that_exits_with_an_unsent_message_must_warn(run, warning, is_allowed):
    run.start(SCRIPT)
    run.broadcast(SCRIPT, lost_at="h2")
    run.close(SCRIPT, warning)
    assert run.broken_rules() == broken("silent_loss", unless=is_allowed)


@pytest.mark.parametrize(
    ("fault", "is_known", "is_allowed"),
    [
        ({"name": "pause", "process": "h0"}, False, True),
        ({"name": "pause", "process": "h0"}, True, False),
        ({"name": "pause", "process": "h2"}, False, False),
        ({"name": "cut", "way": ["h2", "h0"]}, False, True),
        ({"name": "cut", "way": ["h3", "h0"]}, False, False),
        ({"name": "failover"}, False, True),
        ({"name": "broker_restart"}, False, False),
    ],
)
def test_script_overlooks_a_node_only_if_discovery_had_a_fault(run, fault, is_known, is_allowed):
    run.start(SCRIPT)
    run.broadcast(SCRIPT, lost_at="h2", is_known=is_known)
    run.close(SCRIPT)
    run.fault(**fault)
    assert run.broken_rules() == broken("silent_loss", unless=is_allowed)


def test_fault_of_the_seed_excuses_no_loss_between_old_nodes(run):
    run.broadcast("h1", lost_at="h2", is_known=False)
    run.restart("h0", "kill")
    assert run.broken_rules() == {"silent_loss"}


@pytest.mark.parametrize(("wait_s", "has_peer"), [(1, False), (1, True), (None, False)])
def test_only_a_confirmed_message_of_a_lone_node_may_reach_nobody(run, wait_s, has_peer):
    run.start(SCRIPT)
    if has_peer:
        run.add(SCRIPT, records.Event("PeerUp", "h0"))
    run.call(SCRIPT, "broadcast", {"target": ALL, "wait_s": wait_s}, has_members=False)
    run.close(SCRIPT)
    assert run.broken_rules() == broken("silent_loss", unless=wait_s and not has_peer)


@pytest.mark.parametrize("outcome", ["queued", "refused: no link"])
def test_receipt_reports_the_loss_of_a_direct_message(run, outcome):
    run.call("h1", "send", {"target": "h2"}, owners={"h2": outcome})
    assert run.broken_rules() == broken("silent_loss", unless=outcome != "queued")


# -------------------------------------------------------------------- jobs


@pytest.mark.parametrize(
    ("steps", "is_allowed"),
    [
        ("job", False),
        ("job gap lost_event", False),
        ("job pause kill:h2 kill:h3", False),
        ("job failed_run", False),
        ("job failed_run repeat", True),
        ("job drain:h1", False),
        ("job terminate:h1", False),
        ("job pause drain:h1", False),
        ("job kill:h1", True),
        ("job round kill:h1", False),
        ("job flush kill:h1", False),
        ("flush job kill:h1", True),
        ("job failed_flush kill:h1", True),
        ("job failed_run kill:h1", False),
        ("job flush kill:h1 kill:h2", True),
        ("job flush pause kill:h1", True),
        ("job flush hidden kill:h1", True),
        ("pause round job flush kill:h1", False),
        ("job kill:h2 drain:h1", False),
        ("job drain:h1 kill:h2", True),
    ],
)
def test_job_is_lost_only_with_its_last_copy(run, steps, is_allowed):
    jobs = []
    actions = {
        "job": lambda: jobs.append(run.job("h1")),
        "failed_run": lambda: run.receive("h2", "h1", jobs[0], takes_time=True),
        "repeat": lambda: run.receive("h3", "h1", jobs[0], redelivered=True),
        "flush": lambda: run.call("h1", "flush"),
        "failed_flush": lambda: run.call("h1", "flush", error="DrainError"),
        "gap": lambda: run.gap("h2"),
        "lost_event": lambda: run.add("h1", records.Event("Lost", "h2")),
        "pause": lambda: run.fault("pause", "h2"),
        "hidden": lambda: run.add("h1", records.Event("PeerDown", "h2")),
        "round": run.end_round,
    }
    for step in steps.split():
        if step in actions:
            actions[step]()
        else:
            how, process = step.split(":")
            run.restart(process, how)
    assert run.broken_rules() == broken("lost_job", unless=is_allowed)


@pytest.mark.parametrize("killed", [["h2"], ["h2", "h3"]])
def test_job_of_a_script_dies_only_with_both_of_its_copies(run, killed):
    run.start(SCRIPT)
    run.job(SCRIPT)
    run.close(SCRIPT)
    for process in killed:
        run.restart(process, "kill")
    assert run.broken_rules() == broken("lost_job", unless=len(killed) == 2)


@pytest.mark.parametrize(
    ("names_group", "warning", "is_allowed"),
    [(False, "", False), (False, DROPPED, True), (True, DROPPED, False)],
)
def test_report_excuses_only_a_message_for_an_unknown_group(run, names_group, warning, is_allowed):
    run.start(SCRIPT)
    run.call(SCRIPT, "job", {"target": JOBS, "names_group": names_group}, has_members=False)
    run.close(SCRIPT, warning)
    assert run.broken_rules() == broken("lost_job", unless=is_allowed)


@pytest.mark.parametrize("outcome", ["delivered", "refused: lagging"])
def test_confirmed_job_must_run_only_if_it_was_delivered(run, outcome):
    run.call("h1", "job", {"target": JOBS, "wait_s": 1}, owners={"h2": outcome})
    assert run.broken_rules() == broken("lost_job", unless=outcome != "delivered")


@pytest.mark.parametrize(
    ("fault", "redelivered", "expected"),
    [
        ("reset", True, {"needless_repeat"}),
        ("drain", True, {"needless_repeat"}),
        ("cut", True, set()),
        ("cut", False, {"unmarked_repeat"}),
    ],
)
def test_repeat_of_a_finished_job_needs_a_reason_and_its_mark(run, fault, redelivered, expected):
    job = run.job("h1")
    run.receive("h2", "h1", job, takes_time=True)
    run.add("h2", records.Finished(INBOX))
    run.fault(fault)
    run.receive("h3", "h1", job, redelivered=redelivered)
    assert run.broken_rules() == expected


# -------------------------------------------------------------------- members, streams and exits

JOINED = records.Watched(False, {"ann": 1})
LEFT = records.Watched(False, {}, left=["ann"])
READ = records.ReadBegan(1, "s", first_index=0)


def entry(index):
    return records.EntryRead(1, "s", index)


@pytest.mark.parametrize(
    ("added", "rule"),
    [
        ([records.UserChanged("ann", 1)], "divergence"),
        ([LEFT], "wrong_watch"),
        ([JOINED], "stale_watch"),
        ([READ, entry(0), entry(2)], "wrong_stream_entries"),
        ([READ, entry(0), entry(0)], "wrong_stream_entries"),
        (
            [records.StreamEnding("s", 1), READ, records.ReadEnded(1, "finished")],
            "false_stream_end",
        ),
        ([records.Logged(logging.ERROR, "internal error")], "crash"),
        ([records.Crashed("h1", "hangs")], "crash"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_records_that_break_a_rule(run, added, rule):
    run.add("h1", *map(replace, added))
    assert run.broken_rules() == {rule}


def test_second_leader_and_member_of_an_ended_process(run):
    view = next(each for each in run.records["h1"] if isinstance(each, records.View))
    view.leads = True
    view.sharded_members.append("h1-old")
    assert run.broken_rules() == {"wrong_leader_count", "divergence"}


def test_local_run_must_use_pipes():
    assert Builder("local").broken_rules() == {"unused_pipes"}
