"""Endless records about jobs fill no table of a node beyond its limit."""

from dataclasses import replace
from random import Random

import pytest

from crdtpubsub._protocol.delivery.jobs import borrower, keeper, lender, post, table
from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.names import DEFAULT_SCOPE
from tests.fuzz.handler import CONFIG, GROUP, Attacker, Victim

ENTRIES_MAX = 20
JOBS_BYTES_MAX = 10 * JOB_BYTES
ROUNDS = 200
QUEUE = msg.QueueName(DEFAULT_SCOPE, "a", GROUP)


class Stage:
    """A node with small limits and the worker `c0`, and its one peer."""

    def __init__(self):
        self.node = Victim(Random(1), replace(CONFIG, jobs_bytes_max=JOBS_BYTES_MAX))
        self.jobs = self.node.jobs
        self.counters = self.node.engine.counters
        self._attacker = Attacker(self.node, {msg.Batch: []})
        self.peer = self._attacker.node_ids[0]
        self._attacker.introduce(self.peer)
        self.node.engine.writer(self.node.now).join(DEFAULT_SCOPE, "a", "c0", group=GROUP)
        self.receive(msg.Summary(DEFAULT_SCOPE, (), b""))

    def receive(self, *records):
        assert self._attacker.say_in_order(self.peer, *records)

    def job(self, job_id, **fields):
        return msg.JobRecord(job_id, self.peer, b"", {}, **{"age_ms": 0, **fields})


@pytest.fixture
def stage(monkeypatch):
    for module in (borrower, keeper, lender):
        monkeypatch.setattr(module, "ENTRIES_MAX", ENTRIES_MAX)
    monkeypatch.setattr(table, "QUEUES_MAX", 8)
    monkeypatch.setattr(post, "ANSWERS_BYTES_MAX", 0)
    return Stage()


def test_loans_for_unknown_clients(stage):
    for number in range(ROUNDS):
        stage.receive(msg.Loans(QUEUE, f"nobody {number}", (stage.job(number),)))
    assert len(stage.jobs.borrower._accounts) <= ENTRIES_MAX
    assert stage.counters["jobs_overflows"]


def test_demands_for_unknown_queues(stage):
    for number in range(ROUNDS):
        stage.receive(msg.Demand(QUEUE._replace(channel=str(number)), "c0", jobs=2**64 - 1))
    assert len(stage.jobs.borrower._accounts) <= ENTRIES_MAX
    assert len(stage.node.desks["c0"].demands) <= ENTRIES_MAX
    assert stage.counters["jobs_overflows"]


def test_backups_without_a_sync(stage):
    for number in range(ROUNDS):
        stage.receive(msg.Backups(QUEUE, (stage.job(number),)))
    assert stage.jobs.keeper.size_bytes <= keeper.FOREIGN_SHARE * JOBS_BYTES_MAX + JOB_BYTES
    assert len(stage.jobs.keeper._refused.get(stage.peer, ())) <= ENTRIES_MAX
    assert stage.counters["jobs_backups_refused"] + len(stage.node.job_ids()) == ROUNDS


def test_recalled_loans_that_are_never_dropped(stage):
    for number in range(ROUNDS):
        stage.receive(
            msg.Loans(QUEUE, "c0", (stage.job(number),)), msg.Recall(QUEUE, "c0", (number,))
        )
    assert stage.counters["jobs_received"] == ROUNDS
    assert stage.jobs.keeper.size_bytes <= keeper.RETURNED_SHARE * JOBS_BYTES_MAX + JOB_BYTES


def test_reports_of_unknown_jobs(stage):
    for number in range(ROUNDS):
        stage.receive(msg.LoanReport(QUEUE, "c0", returned=(number,)))
    assert len(stage.jobs.post.partners[stage.peer].to_drop) <= ENTRIES_MAX
    assert stage.counters["jobs_overflows"]


def test_credit_of_unknown_workers(stage):
    stage.node.publish(DEFAULT_SCOPE, "a")
    for number in range(ROUNDS):
        stage.receive(msg.Credit(QUEUE, f"nobody {number}", 2**64 - 1, 2**64 - 1))
    assert len(stage.jobs.table.queues[QUEUE].workers) == 1
    assert stage.node.counters["said Demand"] == ROUNDS


def test_jobs_that_are_promised_to_unknown_workers(stage):
    queue = QUEUE._replace(channel="b")
    for number in range(ROUNDS):
        client = f"nobody {number}"
        stage.receive(
            msg.Backups(queue, (stage.job(number, promised_to=(client, stage.peer)),)),
            msg.Adopt(queue, (number,)),
            msg.LoanReport(queue, client, finished=(number,)),
        )
    assert stage.counters["jobs_finished"] == ROUNDS
    assert len(stage.jobs.table.queues[queue].workers) == 1
    assert len(stage.jobs.table.queues[queue].departed) <= 1


def test_empty_queues_behind_those_with_jobs(stage):
    for number in range(ROUNDS):
        queue = QUEUE._replace(channel=str(number))
        stage.receive(msg.Backups(queue, (stage.job(number),)), msg.Adopt(queue, (number,)))
        if number >= 10:
            stage.receive(msg.LoanReport(queue, "c0", finished=(number,)))
    assert len(stage.jobs.table.jobs) == 10
    assert len(stage.jobs.table.queues) <= 30


def test_resyncs_whose_syncs_get_no_answer(stage):
    for _ in range(ROUNDS):
        stage.receive(msg.Resync((), ()))
    assert stage.node.counters["said Resync"] == ROUNDS
    assert len(stage.jobs.post.partners[stage.peer].unconfirmed) == 1


def test_questions_whose_answers_are_not_read(stage):
    stage.node.is_heard = False
    adopt = msg.Adopt(QUEUE, tuple(range(2**62, 2**62 + 2000)))
    for _ in range(ROUNDS):
        stage.receive(adopt)
    assert stage.node.sender.queued_bytes(stage.peer) < 1.1 * CONFIG.outbox_bytes_max
    assert stage.counters["jobs_overflows"]


def test_job_of_the_largest_age_can_be_passed_on(stage):
    job = stage.job(1, age_ms=2**64 - 1, promised_to=("c1", stage.peer))
    stage.receive(msg.Backups(QUEUE, (job,)), msg.Adopt(QUEUE, (1,)))
    assert stage.node.counters["said Loans"] == 1
