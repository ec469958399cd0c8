"""Lasting channels under gunicorn, whose workers are the only nodes of the cluster."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.support.systems import runs
from tests.support.waiting import wait_until

pytest.importorskip("gunicorn", reason="gunicorn is not installed: pip install -e '.[dev]'")
fcntl = pytest.importorskip("fcntl", reason="gunicorn needs Unix")

pytestmark = [pytest.mark.net, pytest.mark.slow]

WORKERS = 3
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
        self._directory = directory
        self._listener = listener
        self._master = None
        self._pids = []
        (directory / "lobby.py").write_text(APP)
        (directory / "gunicorn.conf.py").write_text(CONFIG)
        for name in ("gate", "workers", "warnings"):
            (directory / name).touch()

    def start(self):
        fd = self._listener.fileno()
        options = ["--workers", str(WORKERS), "--bind", f"fd://{fd}", *self.options]
        self._master = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "lobby:app"],
            cwd=self._directory,
            pass_fds=[fd],
            start_new_session=True,
        )
        return self._wait_for_new_workers()

    def reload(self):
        self._master.send_signal(signal.SIGHUP)
        self._wait_until_workers_end()
        return self._wait_for_new_workers()

    def reload_slowly(self):
        """The new workers start their nodes after the old ones have ended, as a large app does."""
        with (self._directory / "gate").open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            self._master.send_signal(signal.SIGHUP)
            self._wait_until_workers_end()
        return self._wait_for_new_workers()

    def stop(self):
        self._master.terminate()
        assert self._master.wait(WAIT_S) == 0
        self._wait_until_workers_end()

    def kill(self):
        if self._master is not None and self._master.returncode is None:
            os.killpg(self._master.pid, signal.SIGKILL)
            self._master.wait()
            self._wait_until_workers_end()

    def request(self, method, room):
        """Return the channels of the worker that has answered."""
        with closing(HTTPConnection(*self._listener.getsockname(), timeout=WAIT_S)) as connection:
            connection.request(method, f"/{room}")
            return json.load(connection.getresponse())

    def warnings(self):
        return (self._directory / "warnings").read_text().splitlines()

    def _wait_until_workers_end(self):
        wait_until(lambda: not any(map(runs, self._pids)), timeout=WAIT_S)

    def _wait_for_new_workers(self):
        path = self._directory / "workers"
        wait_until(lambda: path.read_text().count("\n") == WORKERS, timeout=WAIT_S)
        channels_by_pid = dict(map(json.loads, path.read_text().splitlines()))
        path.write_text("")
        self._pids = list(channels_by_pid)
        return list(channels_by_pid.values())


@pytest.fixture
def gunicorn(tmp_path, monkeypatch, crdtpubsub_cluster):
    monkeypatch.setenv("HOME", str(tmp_path))  # for gunicorn's control socket
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = Gunicorn(tmp_path, listener)
        yield server
        server.kill()


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["default", "preload"])
def test_rooms_and_deletions_survive_reloads_a_restart_and_a_kill(
    options, gunicorn, tmp_path, monkeypatch
):
    def replace(old, new):
        """The old room was added by a worker that has ended."""
        assert new in gunicorn.request("PUT", new)
        assert old not in gunicorn.request("DELETE", old)

    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", str(tmp_path / "state"))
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


def test_default_directory_keeps_the_rooms_over_a_reload(gunicorn):
    gunicorn.start()
    assert gunicorn.request("PUT", "chess") == ["chess"]
    assert gunicorn.reload_slowly() == [["chess"]] * WORKERS
    assert gunicorn.warnings() == []


def test_reload_without_a_directory_warns_and_names_the_option(gunicorn, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", "none")
    gunicorn.start()
    assert gunicorn.request("PUT", "chess") == ["chess"]
    assert gunicorn.warnings() == []
    assert gunicorn.reload_slowly() == [[]] * WORKERS
    warnings = gunicorn.warnings()
    assert warnings
    for warning in warnings:
        assert "lasting_lost" in warning
        assert "pass state_dir= or set CRDTPUBSUB_STATE_DIR" in warning
