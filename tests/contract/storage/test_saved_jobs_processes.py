"""Jobs outlast the last process of their cluster, on the disk."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.forking import python
from tests.support.processes.cluster import WAIT_S
from tests.support.storage import job_counts, job_stores
from tests.support.systems import needs_unix, short_directory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.slow]

PUBLISHER = """
import sys
from crdtpubsub import SyncNode
node = SyncNode().start()
for number in range(int(sys.argv[1])):
    node.publish("jobs", number, queue=sys.argv[2] or None)
"""  # it ends without `close`

WORKER = """
import os, sys, time
from crdtpubsub import SyncNode
from crdtpubsub._protocol.delivery.jobs import table
table.RETRY_DELAY_S = 0.1
journal, stop_after, fatal = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
with SyncNode() as node, node.subscribe("jobs", queue="workers") as jobs:
    with open(journal, "a", buffering=1) as file:
        for count, job in enumerate(jobs if stop_after else (), 1):
            file.write(f"{job.data} {job.redelivered}\\n")
            if job.data == fatal:
                if "FORKS" in os.environ and os.fork() == 0:
                    os.read(0, 1)
                os._exit(9)
            time.sleep(float(os.environ.get("JOB_S", 0)))
            if count == stop_after:
                break
"""


class Host:
    def __init__(self, directory: Path, runtime_dir: str) -> None:
        self.state = directory / "state"
        self.journal = directory / "journal"
        self.journal.touch()
        self.children: list[subprocess.Popen[str]] = []
        self.env = os.environ | {
            "CRDTPUBSUB_RUNTIME_DIR": runtime_dir,
            "CRDTPUBSUB_STATE_DIR": str(self.state),
        }

    def start(self, *arguments: object, is_forked: bool = False) -> subprocess.Popen[str]:
        interpreter = python() if is_forked else (sys.executable,)
        command = [*interpreter, *map(str, arguments)]
        pipe = subprocess.PIPE
        child = subprocess.Popen(
            command, env=self.env, stdin=pipe, stdout=pipe, stderr=pipe, text=True
        )
        self.children.append(child)
        return child

    def publish(self, count: int, queue: str = "workers") -> str:
        return log_at_end(self.start("-c", PUBLISHER, count, queue, is_forked=True))

    def worker(self, stop_after: int = -1, fatal: int = -1) -> subprocess.Popen[str]:
        return self.start("-c", WORKER, self.journal, stop_after, fatal, is_forked=True)

    def runs(self) -> list[tuple[int, bool]]:
        lines = self.journal.read_text().split("\n")[:-1]
        return [(int(line.split()[0]), line.endswith("True")) for line in lines]

    def numbers(self) -> list[int]:
        return [number for number, _ in self.runs()]

    def counts(self) -> list[tuple[int, int, int]]:
        return job_counts(self.state)

    def wait_for_counts(self, counts: list[tuple[int, int, int]]) -> None:
        """Poll slowly, because each query blocks the workers' writes to the database."""
        wait_until(lambda: self.counts() == counts, timeout=30, poll_s=0.05)


def log_at_end(child, code=0):
    _, log = child.communicate(timeout=WAIT_S)
    assert child.returncode == code, log
    return log


@pytest.fixture
def host(tmp_path):
    with short_directory() as runtime_dir:
        host = Host(tmp_path, str(runtime_dir))
        yield host
        for child in host.children:
            with child:
                child.kill()


def test_orderly_restarts_lose_and_repeat_nothing(host):
    assert host.publish(300) == ""
    assert host.counts() == [(300, 0, 0)]
    for left in (300, 200, 100):
        log = log_at_end(host.worker(stop_after=100))
        assert f"took up {left} saved job(s) of queue group 'workers' of channel 'jobs'" in log
        assert "the oldest was published" in log
    assert host.runs() == [(number, False) for number in range(300)]
    assert host.counts() == []


ENDED_BY_HANDLER = """
import signal, sys
from crdtpubsub import SyncNode
number = getattr(signal, sys.argv[1])
signal.signal(number, lambda *_: sys.exit(0))
for job in SyncNode().start().subscribe("jobs", queue="workers"):
    signal.raise_signal(number)
"""


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_exit_from_a_signal_handler_without_a_block_finishes_no_job(host, name):
    host.publish(1)
    log_at_end(host.start("-c", ENDED_BY_HANDLER, name))
    log_at_end(host.worker(stop_after=1))
    assert host.runs() == [(0, True)]


ENDED_BY_EXIT = """
import sys
from crdtpubsub import SyncNode

def work():
    for job in SyncNode().start().subscribe("jobs", queue="workers"):
        sys.exit(eval(sys.argv[1]))

work()
"""


@pytest.mark.parametrize(
    "status",
    [0, "the job has failed", *[pytest.param(x, marks=pytest.mark.nightly) for x in (None, 1)]],
)
def test_exit_without_a_block_finishes_its_job_only_with_success(host, status):
    host.publish(2)
    log_at_end(host.start("-c", ENDED_BY_EXIT, repr(status)), code=int(bool(status)))
    left = [(0, True), (1, False)] if status else [(1, False)]
    log_at_end(host.worker(stop_after=len(left)))
    assert sorted(host.runs()) == left
    assert host.counts() == []


DROPPED = """
from crdtpubsub import SyncNode

def work():
    node = SyncNode().start()
    node.subscribe("jobs", queue="workers").get()

work()
input()
"""


def test_dropped_node_gives_its_running_job_back(host):
    host.publish(1)
    dropped = host.start("-c", DROPPED)
    assert "took up 1 saved job" in dropped.stderr.readline()
    log_at_end(host.worker(stop_after=1))
    assert host.runs() == [(0, True)]
    assert dropped.poll() is None


def test_group_is_remembered_while_no_process_runs(host):
    log_at_end(host.worker(stop_after=0))
    host.publish(12, queue="")
    log_at_end(host.worker(stop_after=12))
    assert host.numbers() == [*range(12)]


def test_workers_that_stop_together_save_each_job_once(host):
    host.publish(1000)
    for _ in range(2):
        for worker in [host.worker(stop_after=1) for _ in range(3)]:
            log_at_end(worker)
    assert host.counts() == [(994, 0, 0)]
    log_at_end(host.worker(stop_after=994))
    assert sorted(host.numbers()) == [*range(1000)]


def test_kill_after_take_up_repeats_only_the_running_job(host):
    host.publish(100)
    log_at_end(host.worker(fatal=40), code=9)
    log_at_end(host.worker(stop_after=60))
    assert host.numbers() == [*range(41), *range(40, 100)]
    assert host.runs()[41] == (40, True)
    assert host.counts() == []


@needs_unix("fork")
def test_forked_child_does_not_prolong_the_claim(host):
    host.publish(3)
    host.env["FORKS"] = "1"  # the child runs until its input is closed
    assert host.worker(fatal=0).wait(WAIT_S) == 9
    host.wait_for_counts([(3, 0, 0)])


def test_kill_beside_other_workers_does_not_repeat_the_backlog(host):
    host.publish(1500)
    host.env["JOB_S"] = "0.01"
    first = host.worker()
    wait_until(host.runs, timeout=WAIT_S)
    host.worker()
    host.worker()
    wait_until(lambda: len(host.runs()) > 500, timeout=30)
    first.kill()
    host.wait_for_counts([])
    assert {*host.numbers()} == {*range(1500)}
    assert len(host.numbers()) < 1530


def test_job_that_kills_its_only_process_is_given_up_and_can_be_retried(host):
    host.publish(10)
    for _ in range(3):
        log_at_end(host.worker(fatal=3), code=9)
    survivor = host.worker(stop_after=1)
    host.wait_for_counts([(0, 0, 1)])
    assert sorted(host.numbers()) == [0, 1, 2, 3, 3, 3, *range(4, 10)]

    (store,) = job_stores(host.state)
    (summary,) = store.summaries()
    assert store.retry(summary.queue) == 1
    assert "took up 1 saved job(s)" in log_at_end(survivor)
    assert host.runs()[-1] == (3, True)
    assert host.counts() == []


def test_exit_logs_an_error_if_saving_is_off(host):
    host.env["CRDTPUBSUB_STATE_DIR"] = "none"
    log = host.publish(5)
    assert "closed with 5 unfinished job(s) of queue group 'workers' of channel 'jobs'" in log
    assert "saving is off" in log
