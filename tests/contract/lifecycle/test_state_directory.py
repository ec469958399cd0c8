"""Lasting channels and their deletions survive reloads, restarts and kills of all processes."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from random import Random

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.testing import private_cluster
from tests.support.forking import python
from tests.support.systems import runs
from tests.support.waiting import wait_until

fcntl = pytest.importorskip("fcntl", reason="gunicorn and SIGKILL need Unix")

pytestmark = [pytest.mark.net, pytest.mark.slow]

WRITER = """if True:
    import itertools, os, sys
    from crdtpubsub import SyncNode
    from crdtpubsub._runtime.storage import stored_scope

    stored_scope.SLACK_BYTES = 0  # so that kills also hit compactions
    journal = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    with SyncNode(state_dir=sys.argv[1]) as node:
        for number in itertools.count():
            channel = f"{node.id}-{number}"
            node.add_channel(channel, outlives_node=True)
            os.write(journal, f"added {channel}\\n".encode())
            if number == 0:
                print("writing", flush=True)
            if number % 2:
                os.write(journal, f"deleting {channel}\\n".encode())
                node.del_channel(channel)
                os.write(journal, f"deleted {channel}\\n".encode())
"""


@pytest.mark.parametrize(
    "kills",
    [8, pytest.param(64, marks=pytest.mark.nightly)],
)
def test_calls_that_have_returned_survive_kills(kills, tmp_path):
    rng = Random(kills)
    state, journal = tmp_path / "state", tmp_path / "journal"
    command = [*python(), "-c", WRITER, state, journal]

    def kill(writer):
        writer.kill()
        assert writer.wait() == -signal.SIGKILL

    for _ in range(kills // 4):
        with private_cluster(), ExitStack() as stack:
            writers = []
            for _ in range(4):
                writers.append(
                    stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
                )
                stack.callback(kill, writers[-1])
            assert [writer.stdout.readline() for writer in writers] == [b"writing\n"] * 4
            for writer in writers:
                time.sleep(rng.choice((0, rng.uniform(0, 0.2))))  # the random moment
                kill(writer)
        last_steps = {}
        for line in journal.read_text().splitlines():
            step, channel = line.split()
            last_steps[channel] = step
        with SyncNode("tcp://127.0.0.1:*", state_dir=state) as node:
            stored = set(node.channels())
        assert {x for x, step in last_steps.items() if step == "added"} <= stored
        assert not {x for x, step in last_steps.items() if step == "deleted"} & stored
    assert "deleted" in last_steps.values()


# ---------------------------------------------------------------- gunicorn

WORKERS = 2
WAIT_S = 60.0
APP = """
import json, logging
from crdtpubsub import SyncNode

logging.basicConfig(filename="warnings")

def app(environ, start_response):
    node, room = SyncNode.shared(), environ["PATH_INFO"][1:]
    if environ["REQUEST_METHOD"] == "PUT":
        node.add_channel(room, outlives_node=True)
    else:
        node.del_channel(room)
    start_response("200 OK", [])
    return [json.dumps(node.channels()).encode()]
"""

CONFIG = """
import fcntl, json
from crdtpubsub import SyncNode

def post_worker_init(worker):
    with open("gate") as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)
    channels = SyncNode.shared().channels()
    SyncNode.shared().met(0)
    with open("workers", "a") as file:
        file.write(json.dumps([worker.pid, channels]) + "\\n")
"""


class Gunicorn:
    """`start` and the reloads return the channels that each new worker had when it started."""

    def __init__(self, directory, listener):
        self.options = []
        self.directory = directory
        self.listener = listener
        self.master = None
        self.pids = []
        (directory / "lobby.py").write_text(APP)
        (directory / "gunicorn.conf.py").write_text(CONFIG)
        for name in ("gate", "workers", "warnings"):
            (directory / name).touch()

    def start(self):
        fd = self.listener.fileno()
        options = ["--workers", str(WORKERS), "--bind", f"fd://{fd}", *self.options]
        self.master = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "lobby:app"],
            cwd=self.directory,
            pass_fds=[fd],
            start_new_session=True,
        )
        return self.wait_for_new_workers()

    def reload(self):
        self.master.send_signal(signal.SIGHUP)
        self.wait_until_workers_end()
        return self.wait_for_new_workers()

    def reload_slowly(self):
        """The new workers start their nodes after the old ones have ended, as a large app does."""
        with (self.directory / "gate").open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            self.master.send_signal(signal.SIGHUP)
            self.wait_until_workers_end()
        return self.wait_for_new_workers()

    def stop(self):
        self.master.terminate()
        assert self.master.wait(WAIT_S) == 0
        self.wait_until_workers_end()

    def kill(self):
        if self.master is not None and self.master.returncode is None:
            os.killpg(self.master.pid, signal.SIGKILL)
            self.master.wait()
            self.wait_until_workers_end()

    def request(self, method, room):
        """Return the channels of the worker that has answered."""
        with closing(HTTPConnection(*self.listener.getsockname(), timeout=WAIT_S)) as connection:
            connection.request(method, f"/{room}")
            return json.load(connection.getresponse())

    def warnings(self):
        return (self.directory / "warnings").read_text().splitlines()

    def wait_until_workers_end(self):
        wait_until(lambda: not any(map(runs, self.pids)), timeout=WAIT_S)

    def wait_for_new_workers(self):
        path = self.directory / "workers"
        wait_until(lambda: path.read_text().count("\n") == WORKERS, timeout=WAIT_S)
        channels_by_pid = dict(map(json.loads, path.read_text().splitlines()))
        path.write_text("")
        self.pids = list(channels_by_pid)
        return list(channels_by_pid.values())


@pytest.fixture
def gunicorn(tmp_path, monkeypatch, crdtpubsub_cluster):
    pytest.importorskip("gunicorn", reason="gunicorn is not installed: pip install -e '.[dev]'")
    monkeypatch.setenv("HOME", str(tmp_path))  # for gunicorn's control socket
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = Gunicorn(tmp_path, listener)
        yield server
        server.kill()


@pytest.mark.parametrize(
    "options", [pytest.param([], marks=pytest.mark.nightly), ["--preload"]], ids=str
)
def test_rooms_and_deletions_survive_reloads_a_restart_and_a_kill(options, gunicorn):
    def replace(old, new):
        """The old room was added by a worker that has ended."""
        assert new in gunicorn.request("PUT", new)
        assert old not in gunicorn.request("DELETE", old)

    gunicorn.options = options
    assert gunicorn.start() == [[]] * WORKERS
    for room in ("chess", "go", "mahjong"):
        gunicorn.request("PUT", room)
    gunicorn.request("DELETE", "mahjong")
    assert gunicorn.reload() == [["chess", "go"]] * WORKERS

    replace("go", "poker")
    assert gunicorn.reload_slowly() == [["chess", "poker"]] * WORKERS

    replace("poker", "rummy")
    gunicorn.stop()
    assert gunicorn.start() == [["chess", "rummy"]] * WORKERS
    assert gunicorn.warnings() == []

    replace("rummy", "skat")
    gunicorn.kill()
    assert gunicorn.start() == [["chess", "skat"]] * WORKERS
