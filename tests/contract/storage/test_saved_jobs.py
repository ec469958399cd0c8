"""A closing node saves the jobs that no other can take, and a later node takes them up."""

import asyncio
import logging
import pickle
import sys

import pytest

from crdtpubsub import Config, Node, SyncNode, UnsavedJobsError
from tests.support.nodes import WAIT_S, wait_until
from tests.support.storage import job_counts, job_stores, read_jobs, save_jobs

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("home")]

OLD = "an old secret of the cluster"
NEW = "a new secret of the cluster"


def work(count, **options):
    with SyncNode(**options) as node:
        return read_jobs(node, count)


def test_job_keeps_its_headers_and_its_sender():
    with SyncNode() as publisher:
        publisher.publish("jobs", b"data", queue="workers", headers={"a": "b"}, key="k")
    with SyncNode() as node, node.subscribe("jobs", queue="workers") as jobs:
        job = jobs.get(timeout=WAIT_S)
    assert (job.data, job.headers, job.sender) == (b"data", {"a": "b"}, publisher.id)
    assert not job.redelivered


def test_max_age_keeps_running(home):
    with SyncNode() as node:
        node.publish("jobs", "stale", queue="workers", max_age_s=600)
        node.publish("jobs", "fresh", queue="workers", max_age_s=6000)
    (store,) = job_stores(home)
    statement = "UPDATE jobs SET published_at_ms = published_at_ms - 601000"
    store.run(lambda connection: connection.execute(statement).rowcount)
    assert work(1) == ["fresh"]
    assert job_counts(home) == []


@pytest.mark.parametrize("sharded", [False, True])
def test_node_without_jobs_serves_a_worker_of_another_host(home, sharded):
    with SyncNode() as node:
        node.scope("shop", sharded=sharded).publish("jobs", 1, queue="workers")
    with SyncNode() as node, SyncNode(state_dir=None) as worker:
        node.scope("shop", sharded=sharded)
        assert read_jobs(worker.scope("shop", sharded=sharded), 1) == [1]
        wait_until(lambda: job_counts(home) == [])


def test_backlog_beyond_the_limit_is_taken_up_in_parts(caplog):
    save_jobs(*range(3000))
    assert work(3000, config=Config(jobs_bytes_max=1024 * 1024)) == [*range(3000)]
    assert len([x for x in caplog.messages if "took up" in x]) > 1


def test_jobs_and_groups_survive_a_key_rotation():
    work(0, secret=OLD)
    save_jobs(1, 2, secret=OLD)
    with SyncNode(secret=[NEW, OLD]):
        pass
    with SyncNode(secret=NEW) as node:
        node.publish("jobs", 3)
        assert sorted(read_jobs(node, 3)) == [1, 2, 3]


def test_unnamed_cluster_logs_the_jobs_of_another_environment(tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "prefix", str(tmp_path / "venv"))
        save_jobs(1)
    with SyncNode() as node, node.subscribe("jobs", queue="workers") as jobs:
        wait_until(lambda: "ignores the 1 job(s) that the Python environment" in caplog.text)
        with pytest.raises(TimeoutError):
            jobs.get(timeout=0)
    assert work(1, cluster="default") == [1]


def test_saving_is_a_warning_if_the_workers_may_be_on_other_hosts(caplog):
    save_jobs(1, 2, bind="tcp://127.0.0.1:0")
    assert "saved 2 unfinished job(s)" in caplog.text


@pytest.mark.usefixtures("retry_delay_s")
def test_given_up_jobs_are_saved_at_once_and_the_oldest_deleted(home, caplog):
    config = Config(jobs_bytes_max=1024 * 1024)
    with SyncNode(config=config) as node, node.subscribe("jobs", queue="workers") as jobs:
        for given_up in (1, 2, 2):
            node.publish("jobs", bytes(600_000))
            for _ in range(3):
                jobs.get(timeout=WAIT_S).nack()
            wait_until(lambda given_up=given_up: job_counts(home) == [(0, 0, given_up)])
        wait_until(lambda: "deleted the 1 oldest given-up job(s)" in caplog.text)


@pytest.mark.parametrize("ending", ["close", "drain"])
@pytest.mark.parametrize("reason", ["saving is off", "cannot use"])
def test_unsaved_jobs_are_raised(home, ending, reason, caplog):
    home.write_text("a file, in which no directory can be created")
    node = SyncNode(state_dir=None).start() if reason == "saving is off" else SyncNode().start()
    node.publish("jobs", {"n": 1}, queue="workers", headers={"a": "b"})
    with pytest.raises(UnsavedJobsError, match=reason) as raised:
        getattr(node, ending)()
    node.close()
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert [(x.channel, x.data, x.headers) for x in error.jobs] == [
            ("jobs", {"n": 1}, {"a": "b"})
        ]
        assert [(*name[1:], len(x)) for name, x in error.by_group.items()] == [
            ("jobs", "workers", 1)
        ]
    wait_until(lambda: [x.levelno for x in caplog.records] == [logging.ERROR])


def test_unsaved_jobs_do_not_replace_a_cancellation():
    async def publish_and_wait():
        async with Node(state_dir=None) as node:
            await node.publish("jobs", 1, queue="workers")
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(publish_and_wait())


def test_damaged_file_never_fails_the_start(home, caplog):
    save_jobs(1)
    (store,) = job_stores(home)
    store.path.write_bytes(b"damaged" * 1000)
    with SyncNode() as node:
        node.publish("jobs", 2, queue="workers")
        assert read_jobs(node, 1) == [2]
        wait_until(lambda: "move it away to go on without its jobs" in caplog.text)
