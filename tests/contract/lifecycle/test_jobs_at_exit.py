"""However a process exits, it saves its unfinished jobs and logs its unread direct messages."""

import os
import re
import subprocess

import pytest

from crdtpubsub import SyncNode
from tests.contract.lifecycle.programs import PRELUDE, next_jobs, run
from tests.support.forking import python
from tests.support.processes.cluster import ROOT, WAIT_S
from tests.support.systems import WINDOWS, needs_linux

pytestmark = [pytest.mark.net, pytest.mark.slow]

PROGRAM = '''
import atexit, multiprocessing, os, signal, sys, threading

way, closer = sys.argv[1:]
kept = []

def leave_jobs():
    """Leave a loop in the middle of its queue."""
    from crdtpubsub import SyncNode

    def work():
        for _ in jobs:
            has_begun.set()
            threading.Event().wait()

    node = SyncNode("tcp://127.0.0.1:*").start()
    jobs = node.subscribe("mails", "payments", queue="workers")
    kept.append(jobs)
    for job, channel in enumerate(["mails"] * 3 + ["payments"] * 5):
        node.publish(channel, job)
    for channel in ["mails"] * 2 + ["payments"] * 4:
        node.send(node.members(channel)[0], None)
    has_begun = threading.Event()
    threading.Thread(target=work, daemon=True).start()
    has_begun.wait()
    if closer == "application":
        node.close()

def leave_jobs_late():
    def after_main_thread():
        threading.main_thread().join()
        leave_jobs()

    threading.Thread(target=after_main_thread).start()

async def app(scope, receive, send):
    await receive()
    leave_jobs()
    await send({"type": "lifespan.startup.complete"})
    threading.Thread(target=terminate_once_started).start()
    await receive()
    await send({"type": "lifespan.shutdown.complete"})

def terminate_once_started():
    while not server.started:
        os.sched_yield()
    os.kill(os.getpid(), signal.SIGTERM)

if __name__ == "__main__":
    if way == "normal":
        leave_jobs()
    elif way == "atexit":
        atexit.register(leave_jobs)
    elif way == "sigterm":
        leave_jobs()
        signal.raise_signal(signal.SIGTERM)
    elif way == "uvicorn":
        import uvicorn

        server = uvicorn.Server(uvicorn.Config(app, host="127.0.0.1", port=0, log_level="error"))
        server.run()
    elif way == "rq":
        from crdtpubsub._api.hooks import lifecycle

        lifecycle.is_in_job = lambda: True
        leave_jobs()
        os._exit(0)
    else:
        target = leave_jobs_late if way == "late thread" else leave_jobs
        context = multiprocessing.get_context("spawn" if way == "late thread" else way)
        context.Process(target=target).start()
'''


WAYS = (
    "normal",
    "atexit",
    "fork",
    "forkserver",
    "spawn",
    "late thread",
    "sigterm",
    "rq",
    "uvicorn",
)


@pytest.mark.parametrize(
    ("way", "closer"),
    [
        *[(way, "hook") for way in WAYS],
        *[(way, "application") for way in ("normal", "atexit", "fork", "sigterm", "rq")],
    ],
)
def test_jobs_are_saved_and_direct_messages_logged(way, closer, tmp_path):
    if WINDOWS and way in ("fork", "forkserver", "sigterm", "uvicorn"):
        pytest.skip("Windows has neither fork nor SIGTERM")
    if way == "uvicorn":
        pytest.importorskip("uvicorn")
    path = tmp_path / "worker.py"
    path.write_text(PROGRAM)
    ended = subprocess.run(
        [*python(), str(path), way, closer],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True, text=True, timeout=WAIT_S, check=False,
    )  # fmt: skip
    found = re.findall(
        r"(\d+) direct message.* for channel '(\w+)' were still unread", ended.stderr
    )
    assert found == [("2", "mails"), ("4", "payments")], ended.stderr
    with (
        SyncNode("tcp://127.0.0.1:*") as node,
        node.subscribe("mails", "payments", queue="workers") as jobs,
    ):
        saved = [jobs.get(timeout=WAIT_S) for _ in range(8)]
    assert {job.data: job.redelivered for job in saved} == {n: n == 0 for n in range(8)}


WORKER = """
def work():
    node = SyncNode.shared()
    for number in range(3):
        node.publish("jobs", number, queue="workers")
    for job in node.subscribe("jobs", queue="workers"):
        if job.data == 1:
            {end}
"""

IN_A_PROCESS = "multiprocessing.get_context('fork').Process(target=work).start()"
EXIT_BY_HANDLER = "signal.signal(signal.SIGTERM, lambda *_: sys.exit()); terminate(); idle()"


@needs_linux("these signals and forks")
@pytest.mark.parametrize(
    ("end", "start", "expected"),
    [
        ("terminate(); idle()", "work()", [(1, True), (2, False)]),
        ("terminate(signal.SIGHUP); idle()", "work()", [(1, True), (2, False)]),
        ("break", "work()", [(2, False)]),
        ("break", IN_A_PROCESS, [(2, False)]),
        ("raise KeyError", IN_A_PROCESS, [(1, True), (2, False)]),
        (EXIT_BY_HANDLER, IN_A_PROCESS, [(1, True), (2, False)]),
    ],
    ids=["sigterm", "sighup", "exit", "worker ends", "worker fails", "handler of a worker"],
)
def test_only_an_interrupted_job_runs_again(end, start, expected):
    run(WORKER.format(end=end) + start)
    assert sorted(next_jobs(len(expected))) == expected


@needs_linux("these signals and forks")
def test_job_that_fails_in_a_spawned_worker_runs_again():
    source = PRELUDE + WORKER.format(end="raise KeyError") + "work()"
    arguments = source, {}
    run(f"multiprocessing.get_context('spawn').Process(target=exec, args={arguments}).start()")
    assert sorted(next_jobs(2)) == [(1, True), (2, False)]
