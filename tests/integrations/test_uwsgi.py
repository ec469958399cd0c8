"""Applications under a real uWSGI, whose master loads them and forks without Python's hooks."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import SyncNode
from tests.integrations.receivers import RECEIVERS, SENDERS
from tests.support.nodes import WAIT_S, wait_until
from tests.support.ports import free_port
from tests.support.releases import ROOT

pytestmark = pytest.mark.net

UWSGI: Final = str(Path(sys.executable).with_name("pyuwsgi"))
WORKERS: Final = 3
ANNOUNCE_WORKERS: Final = "--hook-accepting=print:ready"

APPLICATION: Final = """
import faulthandler, os, signal, uwsgi
from pathlib import Path
from crdtpubsub import ForkedError, SyncNode

faulthandler.register(signal.SIGPWR)  # logs the stacks of a master that hangs

def started():
    Path(f"{{os.getpid()}}.worker").touch()

uwsgi.post_fork_hook = started
{setup}

def application(environ, start_response):
    start_response("200 OK", [])
    try:
        eval(environ["HTTP_CALL"])
    except ForkedError:
        return [b"ForkedError"]
    return [b"done"]
"""


@pytest.fixture(scope="module", autouse=True)
def _needs_uwsgi():
    if not Path(UWSGI).exists():
        pytest.skip("pyuwsgi is not installed: pip install -e '.[dev]'")


class Server:
    def __init__(self, directory, port, process):
        self.directory, self.port, self.process = directory, port, process

    def log(self):
        return (self.directory / "log").read_text()

    def workers(self):
        """Return the pids of the workers that have run the application's hook."""
        return [int(x.stem) for x in self.directory.glob("*.worker")]

    def wait_for_workers(self, count):
        def have_started():
            assert self.process.poll() is None, self.log()
            # Until it accepts requests, a worker misses the master's signal to stop.
            return len(self.workers()) == self.log().count('running "print:ready"') == count

        wait_until(have_started, timeout=3 * WAIT_S, why=self.log_with_stacks)

    def log_with_stacks(self):
        self.process.send_signal(signal.SIGPWR)
        wait_until(lambda: "most recent call first" in self.log(), why=self.log)
        return self.log()

    def call(self, code):
        """Have a view evaluate `code`."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=3 * WAIT_S)
        try:
            connection.request("GET", "/", headers={"Call": code})
            with connection.getresponse() as response:
                return response.read().decode()
        finally:
            connection.close()


@contextmanager
def uwsgi(directory, setup, *options):
    """Start a server whose application runs `setup` at import, and wait for all its workers."""
    (directory / "shop.py").write_text(APPLICATION.format(setup=setup))
    port = free_port()
    command = [UWSGI, f"--http-socket=127.0.0.1:{port}", f"--processes={WORKERS}", "--module=shop"]
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(
            [*command, "--need-app", "--die-on-term", ANNOUNCE_WORKERS, *options],
            cwd=directory,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdin=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,
        )
    try:
        server = Server(directory, port, process)
        server.wait_for_workers(WORKERS)
        yield server
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["django", *[pytest.param(x, marks=pytest.mark.nightly) for x in ("node", "socketio")]]
)
def test_workers_send_after_the_master_did(kind, tmp_path):
    setup = f"{SENDERS[kind]}\nsend(0)"
    with RECEIVERS[kind]() as (_, receive), uwsgi(tmp_path, setup, "--master", "-T") as server:
        assert [server.call(f"send({number})") for number in range(1, 7)] == ["done"] * 6
        assert sorted([receive() for _ in range(7)]) == [*range(7)]
        server.process.terminate()
        assert server.process.wait(3 * WAIT_S) == 0
        assert "Traceback" not in server.log()
        assert "crdtpubsub:" not in server.log()


def test_application_may_replace_the_hook(tmp_path):
    setup = """
node = SyncNode.shared()
node.publish("events", "master", confirm=10)
for _ in range(100):
    node.publish("events", "master")
uwsgi.post_fork_hook = started
"""
    with (
        SyncNode() as node,
        node.subscribe("events") as events,
        uwsgi(tmp_path, setup, "--master", "-T") as server,
    ):
        assert {events.get(timeout=WAIT_S).data for _ in range(101)} == {"master"}
        assert server.call("node.publish('events', 'swallowed')") == "ForkedError"
        assert server.call("SyncNode.shared().publish('events', 'worker')") == "done"
        assert events.get(timeout=WAIT_S).data == "worker"


def test_locks_of_a_worker_forget_the_waiting_threads_of_the_master(tmp_path):
    """The node's own threads wait in this way. A worker that finds their remains can crash."""
    setup = """
import threading

def wakes_a_new_waiter():
    waiter = threading.Thread(target=lock.acquire, daemon=True)
    waiter.start()
    waiter.join(0.1)  # it should be waiting by then; otherwise the test proves less
    lock.release()
    waiter.join(10)
    assert not waiter.is_alive()

node = SyncNode.shared()
lock = threading.Lock()
lock.acquire()
for _ in range(4):
    threading.Thread(target=lock.acquire, daemon=True).start()
"""
    with uwsgi(tmp_path, setup, "--master", "-T") as server:
        assert server.call("wakes_a_new_waiter()") == "done"


@pytest.mark.slow
def test_busy_node_of_the_master_does_not_hang_new_workers(tmp_path):
    setup = """
import sys, time
from functools import partial
from crdtpubsub._transport.security import zap_handlers

def keep_busy(call_soon):
    # Hold the GIL for longer than the switch interval. If a thread releases it more often, but only
    # for a system call, CPython never forces a switch, and the master may wait for minutes.
    until = time.monotonic() + 2 * sys.getswitchinterval()
    while time.monotonic() < until:
        pass
    if not Path("idle").exists():
        call_soon(partial(keep_busy, call_soon))

node = SyncNode.shared(secret="a secret of the shop")
inbox = node.subscribe("load")
(handler,) = zap_handlers()
keep_busy(partial(node._node._runtime.call_soon, "load"))
handler.call_soon(partial(keep_busy, handler._soon.append))
"""
    with (
        SyncNode(secret="a secret of the shop") as node,
        uwsgi(tmp_path, setup, "--master", "-T") as server,
    ):
        for pid in server.workers():
            os.kill(pid, signal.SIGKILL)
        server.wait_for_workers(2 * WORKERS)
        (tmp_path / "idle").touch()
        node.wait_for("load", timeout=WAIT_S)
        assert node.publish("load", None, confirm=WAIT_S).complete  # the master's node runs


@pytest.mark.slow
def test_node_pauses_for_a_c_fork_below_a_python_frame_but_not_for_os_fork(tmp_path):
    """`pyuwsgi` forks in this way, because a Python script calls the server."""
    setup = """
import ctypes, time

def keep_busy():
    beats.append(sum(range(100_000)))  # holds the GIL
    if not done:
        node._node._runtime.call_soon("load", keep_busy)

def is_running(timeout_s):
    count, until = len(beats), time.monotonic() + timeout_s
    while len(beats) == count and time.monotonic() < until:
        time.sleep(0.001)
    return len(beats) > count

def fork_with(fork):
    if (pid := fork()) == 0:
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0

from crdtpubsub._util import system

# These handlers run in reverse order, so this one runs after that of the node.
unregister = system.register_at_c_fork(lambda: ran.append(is_running(timeout_s)), lambda: None)
node, beats, ran, done = SyncNode.shared(), [], [], False
keep_busy()
for fork, timeout_s in [(os.fork, 10), (ctypes.CDLL(None).fork, 0.05)] * 2:
    fork_with(fork)
unregister()
assert is_running(10)
done = True
Path("ran").write_text(str(ran))
"""
    with uwsgi(tmp_path, setup, "--master", "-T"):
        assert (tmp_path / "ran").read_text() == str([True, False] * 2)


@pytest.mark.slow
def test_fork_waits_for_a_thread_that_is_about_to_end(tmp_path):
    setup = """
import threading, time

def finish(until):
    while time.monotonic() < until:
        pass

node = SyncNode.shared()
threading.Thread(target=finish, args=[time.monotonic() + 0.1]).start()
"""
    with uwsgi(tmp_path, setup, "--master", "-T") as server:
        assert server.call("None") == "done"


@pytest.mark.slow
def test_master_can_fork_after_its_interpreter_has_ended(tmp_path):
    options = "--master", "-T", "--exec-as-user-atexit=touch ended"
    with uwsgi(tmp_path, "SyncNode.shared()", *options) as server:
        server.call("None")
        server.process.terminate()
        assert server.process.wait(3 * WAIT_S) == 0
    assert (tmp_path / "ended").exists()


def test_warning_names_the_option_that_enables_threads(tmp_path):
    with uwsgi(tmp_path, "", "--master") as server:
        if "threads support is disabled" not in server.log():
            pytest.skip("this uWSGI always enables threads")
        assert server.call("SyncNode.shared()") == "done"
        (warning,) = [line for line in server.log().splitlines() if "crdtpubsub:" in line]
        assert "--enable-threads" in warning
