"""RQ ends the process of each job with `os._exit`. Its messages still arrive."""

import os
import subprocess
from contextlib import contextmanager
from typing import Final

import pytest

from crdtpubsub import Exit, PeerDown, PeerLeft, SyncNode
from crdtpubsub._api.hooks import rq as job_flushing
from tests.integrations.receivers import RECEIVERS, SENDERS
from tests.support.brokers import Broker
from tests.support.forking import python
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, wait_until
from tests.support.releases import ROOT

rq = pytest.importorskip("rq", reason="rq is not installed: pip install -e '.[dev]'")
redis = pytest.importorskip("redis")

pytestmark = pytest.mark.net

WORKER: Final = """
import sys, redis, rq

worker = getattr(rq, sys.argv[2])(["default"], connection=redis.from_url(sys.argv[1]))
worker.work(logging_level="WARNING")
"""

OTHER_CALLS: Final = """
import threading, time
from crdtpubsub import Address, SyncNode
from tests.support.internals import core_of

def to_address(address):
    SyncNode.shared(wait_for_peers=False).send(Address.parse(address), "to_address")

def without_waiting(_):
    SyncNode.shared(wait_for_peers=False).met()
    SyncNode.shared(wait_for_peers=False).publish_nowait("events", "without_waiting")

def stalled(_):
    node = SyncNode.shared(wait_for_peers=False)
    node.met()
    is_locked = threading.Event()

    def stall():
        with core_of(node).lock:
            is_locked.set()
            time.sleep(1)

    threading.Thread(target=stall).start()
    is_locked.wait()
"""

BURST: Final = """
import os
from crdtpubsub import SyncNode

os.environ.pop("RQ_JOB_ID", None)  # as with RQ 2, whichever version is installed

def report(job):
    for step in range(20):
        SyncNode.shared(wait_for_peers=False).publish("progress", [job, step, bytes(100_000)])
"""

REMOVALS: Final = """
from crdtpubsub import Address, SyncNode

def leave(address):
    SyncNode.shared(wait_for_peers=False).leave("room", Address.parse(address))

def del_channel(_):
    SyncNode.shared(wait_for_peers=False).del_channel("room")
"""


@contextmanager
def worker(broker, directory, jobs, worker_class="Worker"):
    """Start a worker that has imported `jobs`; yield a function that runs one of them."""
    (directory / "jobs.py").write_text(jobs)
    command = [*python(imports="redis"), "-c", f"import jobs{WORKER}", broker.url, worker_class]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    log = directory / "log"
    with (
        log.open("w") as stderr,
        subprocess.Popen(command, cwd=directory, env=environment, stderr=stderr) as process,
        redis.from_url(broker.url) as connection,
    ):

        def run(name, argument):
            job = rq.Queue(connection=connection).enqueue(f"jobs.{name}", argument)
            wait_until(lambda: job.is_finished, timeout=3 * WAIT_S, why=log.read_text)

        try:
            yield run
        finally:
            process.kill()  # its own shutdown can wait a minute for its connection to Redis


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "transport"), [("node", "broker"), ("django", "mesh"), ("socketio", "mesh")]
)
def test_messages_of_short_jobs_arrive(kind, transport, tmp_path, monkeypatch):
    with Broker("redis") as broker:
        if transport == "broker":
            monkeypatch.setenv("CRDTPUBSUB_BROKER", broker.url)
        with RECEIVERS[kind]() as (_, receive), worker(broker, tmp_path, SENDERS[kind]) as run:
            for number in range(3):
                run("send", number)
            assert [receive() for _ in range(3)] == [0, 1, 2]
    assert "crdtpubsub" not in (tmp_path / "log").read_text()


@pytest.mark.slow
def test_messages_of_spawned_jobs_arrive(tmp_path):
    with (
        Broker("redis") as broker,
        SyncNode(wait_for_peers=False) as node,
        node.subscribe("progress") as progress,
        worker(broker, tmp_path, BURST, "SpawnWorker") as run,
    ):
        for job in range(2):
            run("report", job)
            received = [progress.get(timeout=WAIT_S).data[:2] for _ in range(20)]
            assert received == [[job, step] for step in range(20)]


@pytest.mark.parametrize(
    ("transport", "worker_class"),
    [("broker", "Worker"), pytest.param("mesh", "SpawnWorker", marks=pytest.mark.slow)],
)
def test_finished_job_is_no_crash(transport, worker_class, tmp_path, monkeypatch):
    """Over a broker, a crashed node makes the confirmed logouts of new processes raise."""
    with Broker("redis") as broker:
        if transport == "broker":
            monkeypatch.setenv("CRDTPUBSUB_BROKER", broker.url)
        with (
            SyncNode.from_env(wait_for_peers=False) as node,
            node.client() as client,
            worker(broker, tmp_path, OTHER_CALLS, worker_class) as run,
        ):
            events = node.events()
            run("to_address", str(client.address))
            assert isinstance(next(x for x in events if type(x) in (PeerLeft, PeerDown)), PeerLeft)


def test_job_says_goodbye_although_another_peer_is_silent(tmp_path, monkeypatch):
    with Broker("redis") as broker:
        monkeypatch.setenv("CRDTPUBSUB_BROKER", broker.url)
        with (
            SyncNode.from_env(wait_for_peers=False) as node,
            SyncNode.from_env(wait_for_peers=False) as silent,
            worker(broker, tmp_path, OTHER_CALLS) as run,
        ):
            node.met(timeout=WAIT_S)
            events = node.events()
            with core_of(silent).lock:
                run("without_waiting", None)
                ends = (
                    x for x in events if type(x) in (PeerLeft, PeerDown) and x.node != silent.id
                )
                assert isinstance(next(ends), PeerLeft)


def test_job_says_goodbye_although_its_node_stalls_for_a_second(tmp_path, monkeypatch):
    """On a busy machine, the I/O thread may get no CPU for that long."""
    with Broker("redis") as broker:
        monkeypatch.setenv("CRDTPUBSUB_BROKER", broker.url)
        with (
            SyncNode.from_env(config=PATIENT, wait_for_peers=False) as node,
            worker(broker, tmp_path, OTHER_CALLS) as run,
        ):
            events = node.events()
            run("stalled", None)
            assert isinstance(next(x for x in events if type(x) in (PeerLeft, PeerDown)), PeerLeft)


def test_removals_of_short_jobs_take_effect(tmp_path):
    with (
        Broker("redis") as broker,
        SyncNode(wait_for_peers=False) as node,
        node.client() as client,
        worker(broker, tmp_path, REMOVALS) as run,
    ):
        for name in ("leave", "del_channel"):
            client.join("room")
            run(name, str(client.address))
            assert client.get(timeout=WAIT_S) == Exit("room", "removed")


@pytest.fixture
def waits(monkeypatch):
    """Act as a job, and return the timeouts of the flushes that have failed."""
    failed, flush = [], job_flushing.wait_until_flushed

    async def recording(runtime, timeout_s):
        failed.append(timeout_s)
        await flush(runtime, timeout_s)
        failed.pop()

    monkeypatch.setattr(job_flushing, "wait_until_flushed", recording)
    monkeypatch.setenv("RQ_JOB_ID", "1")
    monkeypatch.setattr(os, "_exit", os._exit)  # a job wraps it; this restores it after the test
    return failed


def job_warnings(caplog):
    return [record.getMessage() for record in caplog.records if "RQ job" in record.getMessage()]


@pytest.mark.slow
def test_job_waits_once_for_a_stalled_peer_and_always_for_the_others(waits, caplog):
    with (
        SyncNode(name="stalled", wait_for_peers=False) as stalled,
        stalled.subscribe("events") as late,
        SyncNode(wait_for_peers=False) as healthy,
        healthy.subscribe("events") as events,
        SyncNode(wait_for_peers=False) as job,
    ):
        job.wait_for("events", 2, timeout=WAIT_S)
        patience_s = 2 * job.config.suspicion_min_s(1)
        with core_of(stalled).lock:
            for number in range(5):
                job.publish("events", number)
                assert events.client.pending == number + 1
        assert waits.count(patience_s) == 1
        assert sum(waits) < 2 * patience_s
        (warning,) = job_warnings(caplog)
        assert warning.endswith("1 for stalled")

        assert [late.get(timeout=WAIT_S).data for _ in range(5)] == [*range(5)]
        job.converged(timeout=WAIT_S)
        job.publish("events", "again")
        assert late.client.pending == 1
