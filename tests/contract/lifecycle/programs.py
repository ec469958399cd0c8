"""Runs short programs that publish a burst of messages, and checks that all of them arrive."""

import signal
import subprocess
from contextlib import contextmanager

from crdtpubsub import SyncNode
from tests.support.forking import python
from tests.support.processes.cluster import ROOT, WAIT_S, without_slowness
from tests.support.waiting import wait_until

TERMINATED = -signal.SIGTERM
COUNT = 20
PRELUDE = f"""
import asyncio, ctypes, itertools, multiprocessing, os, signal, sys, threading, time, warnings
from crdtpubsub import Config, Node, SyncNode

warnings.simplefilter("ignore")

def burst(*_):
    node = SyncNode.shared()
    node.wait_for("news", timeout=30)
    for number in range({COUNT}):
        node.publish_nowait("news", [number, bytes(100_000)])

def terminate(number=signal.SIGTERM):
    os.kill(os.getpid(), number)

def say(*words):
    print(*words, flush=True)

def idle():
    while True:
        time.sleep(0.01)
"""


@contextmanager
def started(program, *wrapper):
    command = [*wrapper, *python(), "-c", PRELUDE + program]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def next_line(process):
    return process.stdout.readline().strip()


def outcome(process):
    """Return the exit code, and the rest of stdout and stderr."""
    output, errors = process.communicate(timeout=WAIT_S)
    return process.returncode, (output + without_slowness(errors)).strip()


def run(program):
    with started(program) as process:
        return outcome(process)


@contextmanager
def expecting_bursts(count=1):
    """Check at the end that all messages have arrived, and that each node has sent a goodbye."""
    with SyncNode() as node, node.subscribe("news") as news:
        yield node
        numbers = [news.get(timeout=WAIT_S).data[0] for _ in range(count * COUNT)]
        assert sorted(numbers) == sorted([*range(COUNT)] * count)
        wait_until(lambda: not node.peers())


def next_jobs(count):
    """Return the data and `redelivered` of the jobs that a new worker gets."""
    with SyncNode() as node, node.subscribe("jobs", queue="workers") as jobs:
        return [
            (job.data, job.redelivered) for job in [jobs.get(timeout=WAIT_S) for _ in range(count)]
        ]
