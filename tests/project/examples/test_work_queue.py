"""The work queue, as its first lines say to start it: all jobs are done, whoever dies."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.cluster import ROOT, STRICT, without_losses, without_slowness
from tests.support.forking import python

pytestmark = [pytest.mark.net, pytest.mark.slow]

COMMAND = [*python(*STRICT), "examples/work_queue.py"]
JOBS = [f"worker: job {n}" for n in range(20)]


def start(argument: str, world: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*COMMAND, argument],
        cwd=ROOT,
        env={**os.environ, "XDG_RUNTIME_DIR": world},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().rstrip("\n")


def said(worker: subprocess.Popen[str]) -> list[str]:
    """What it has printed since it was ready."""
    worker.kill()
    return worker.communicate()[0].splitlines()


@contextmanager
def two_workers() -> Iterator[tuple[list[subprocess.Popen[str]], subprocess.Popen[str]]]:
    """They, and the process that has twenty jobs for them."""
    with tempfile.TemporaryDirectory(prefix="jobs-") as world:
        workers = [start("work", world) for _ in range(2)]
        running = list(workers)
        try:
            for worker in workers:
                assert line_of(worker) == "worker: ready"
            running.append(start("20", world))
            yield workers, running[-1]
        finally:
            for process in running:
                process.kill()
                process.communicate()


def test_two_workers_share_the_jobs() -> None:
    with two_workers() as (workers, producer):
        out, err = producer.communicate(timeout=100)
        assert (producer.returncode, without_slowness(err)) == (0, "")
        assert out in (f"20 jobs done, by {n} nodes\n" for n in (1, 2))
        assert sorted([line for worker in workers for line in said(worker)]) == sorted(JOBS)


def test_killed_worker_loses_no_job() -> None:
    with two_workers() as (workers, producer):
        lost = line_of(workers[0])
        assert lost in JOBS
        workers[0].kill()
        out, err = producer.communicate(timeout=100)
        assert (producer.returncode, without_losses(err)) == (0, "")
        assert out.startswith("20 jobs done, by ")
        assert f"{lost} (again)" in said(workers[1])


def test_jobs_wait_for_the_first_worker() -> None:
    with tempfile.TemporaryDirectory(prefix="jobs-") as world:
        producer, worker = start("20", world), start("work", world)
        try:
            out, _ = producer.communicate(timeout=100)
        finally:
            producer.kill()
            lines = said(worker)
        assert out == "20 jobs done, by 1 nodes\n"
        assert lines == ["worker: ready", *JOBS]
