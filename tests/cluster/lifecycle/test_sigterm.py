"""An unhandled `SIGTERM` or `SIGHUP` closes the nodes, and then ends the process."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._runtime.storage.job_store import existing_stores
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT, WAIT_S, suspend, without_slowness
from tests.support.systems import needs_linux
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("these signals, forks and /proc")]

TERMINATED: Final = -signal.SIGTERM
COUNT: Final = 20

PRELUDE: Final = f"""
import asyncio, ctypes, itertools, multiprocessing, os, signal, sys, threading, time
from crdtpubsub import Config, Node, SyncNode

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
def started(program: str, *wrapper: str) -> Iterator[subprocess.Popen[str]]:
    command = [*wrapper, sys.executable, "-W", "ignore", "-c", PRELUDE + program]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def next_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def outcome(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Return the exit code, and the rest of stdout and stderr."""
    output, errors = process.communicate(timeout=WAIT_S)
    return process.returncode, (output + without_slowness(errors)).strip()


def run(program: str) -> tuple[int, str]:
    with started(program) as process:
        return outcome(process)


@contextmanager
def expecting_bursts(count: int = 1) -> Iterator[SyncNode]:
    """Check at the end that all messages have arrived, and that each node has sent a goodbye."""
    with SyncNode() as node, node.subscribe("news") as news:
        yield node
        numbers = [news.get(timeout=WAIT_S).data[0] for _ in range(count * COUNT)]
        assert sorted(numbers) == sorted([*range(COUNT)] * count)
        wait_until(lambda: not node.peers())


# ---------------------------------------------------------------- the default action


def test_process_delivers_its_messages_and_runs_no_more_of_its_code() -> None:
    program = """
import atexit
atexit.register(say, "exit function")
try:
    burst()
    terminate()
    idle()
finally:
    say("finally")
"""
    with expecting_bursts():
        assert run(program) == (TERMINATED, "")


def test_hangup_delivers_the_messages_too() -> None:
    with expecting_bursts():
        assert run("burst(); terminate(signal.SIGHUP); idle()") == (-signal.SIGHUP, "")


def test_all_nodes_close_also_those_of_other_threads() -> None:
    program = """
first = SyncNode().start()
thread = threading.Thread(target=burst)
thread.start()
thread.join()
terminate()
idle()
"""
    with expecting_bursts():
        assert run(program) == (TERMINATED, "")


def test_django_layer_whose_node_starts_under_async_to_sync() -> None:
    pytest.importorskip("channels")
    program = """
from asgiref.sync import async_to_sync
from django.conf import settings
settings.configure(SECRET_KEY="a" * 50)
from crdtpubsub.django import PubSubChannelLayer
async_to_sync(PubSubChannelLayer().group_send)("room", {"type": "hello"})
say(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
terminate()
idle()
"""
    code, output = run(program)
    assert (code, output.split()[0]) == (TERMINATED, "False")


def test_process_whose_nodes_have_closed_just_ends() -> None:
    assert run("SyncNode().start().close(); terminate(); idle()") == (TERMINATED, "")


def test_process_with_gevent() -> None:
    pytest.importorskip("gevent")
    program = "from gevent import monkey; monkey.patch_all()\n"
    program += "burst(); say('ready'); idle()"
    with expecting_bursts(), started(program) as process:
        assert next_line(process) == "ready"
        process.terminate()
        assert outcome(process) == (TERMINATED, "")


def test_signal_under_the_lock_of_the_node() -> None:
    program = """
burst()
from crdtpubsub._api.hooks.lifecycle import _running
(runtime,) = _running
with runtime.core.lock:
    signal.raise_signal(signal.SIGTERM)
    say("went on")
idle()
"""
    with expecting_bursts():
        assert run(program) == (TERMINATED, "went on")


ENDLESS: Final = {
    "blocking": """
node = SyncNode().start()
node.wait_for("news", timeout=30)
for number in itertools.count(1):
    node.publish("news", bytes({size}))
    os.pwrite(accepted, b"%12d" % number, 0)
""",
    "asyncio": """
async def main():
    async with Node() as node:
        await node.wait_for("news", timeout=30)
        for number in itertools.count(1):
            await node.publish("news", bytes({size}))
            os.pwrite(accepted, b"%12d" % number, 0)

asyncio.run(main())
""",
}


@pytest.mark.parametrize("api", ENDLESS)
@pytest.mark.parametrize("moment", ["in a burst", "without credit"])
def test_signal_during_publish_loses_no_accepted_message(api: str, moment: str, tmp_path) -> None:
    accepted = tmp_path / "accepted"
    accepted.write_text("0")
    program = f"accepted = os.open({str(accepted)!r}, os.O_WRONLY)"
    program += ENDLESS[api].format(size=10 if moment == "in a burst" else 500_000)
    with SyncNode() as node, node.subscribe("news") as news, started(program) as process:
        if moment == "in a burst":
            wait_until(lambda: int(accepted.read_text()) > 1000, timeout=WAIT_S)
        else:  # nothing is read, so the queue passes its mark of 8 MiB
            wait_until(lambda: node.stats().counters["mailbox_bytes"] > 2**23, timeout=WAIT_S)
        process.terminate()
        assert outcome(process) == (TERMINATED, "")
        wait_until(lambda: not node.peers())
        for _ in range(int(accepted.read_text())):
            news.get(timeout=WAIT_S)
        assert node.stats().counters["mailbox_dropped"] == 0


def test_process_1_of_a_container_ends() -> None:
    container = ["unshare", "--pid", "--kill-child"]
    if subprocess.run([*container, "true"], check=False, capture_output=True).returncode:
        pytest.skip("namespaces need root")
    program = "burst(); terminate(signal.SIGHUP); say(os.getpid()); idle()"  # it ignores that one
    with expecting_bursts(), started(program, *container) as process:
        assert next_line(process) == "1"
        first = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text("ascii")
        os.kill(int(first), signal.SIGTERM)
        assert outcome(process) == (128 + signal.SIGTERM, "")


# ---------------------------------------------------------------- the application's handler

OWN_HANDLER: Final = {
    "before": "signal.signal(signal.SIGTERM, on_signal); node.start()",
    "after": "node.start(); signal.signal(signal.SIGTERM, on_signal)",
    "ignored": "signal.signal(signal.SIGTERM, signal.SIG_IGN); node.start(); on_signal()",
    "calls the previous one": """
node.start()
previous = signal.signal(signal.SIGTERM, lambda *args: (previous(*args), on_signal()))
""",
    "asyncio before": "loop.add_signal_handler(signal.SIGTERM, on_signal); node.start()",
    "asyncio after": "node.start(); loop.add_signal_handler(signal.SIGTERM, on_signal)",
    "set by C code": """
import faulthandler
faulthandler.register(signal.SIGTERM, open(os.devnull, "w"), all_threads=False)
node.start()
on_signal()
""",
}


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
@pytest.mark.parametrize("case", OWN_HANDLER)
def test_handler_of_the_application_wins(case: str, name: str) -> None:
    program = f"""
node, loop = SyncNode(), asyncio.new_event_loop()
handled = loop.create_future()
on_signal = lambda *_: handled.set_result(None)
{OWN_HANDLER[case]}
signal.raise_signal(signal.SIGTERM)
loop.run_until_complete(handled)
say(node.healthy)
"""
    assert run(program.replace("SIGTERM", name)) == (0, "True")


APPLICATION: Final = """
async def app(scope, receive, send):
    await receive()
    await send({"type": "lifespan.startup.complete"})
    terminate()
    await receive()
    burst()
    await send({"type": "lifespan.shutdown.complete"})
"""


def test_node_that_starts_before_uvicorn_serves_its_shutdown() -> None:
    pytest.importorskip("uvicorn")
    program = APPLICATION + "import uvicorn; SyncNode.shared()\n"
    program += "uvicorn.run(app, port=0, log_level='error')"
    with expecting_bursts():
        assert run(program) == (TERMINATED, "")


GUNICORN: Final = """
import gunicorn.app.base

async def app(scope, receive, send):
    await receive()
    await send({{"type": "lifespan.startup.complete"}})
    say("ready")
    await receive()
    burst()
    await send({{"type": "lifespan.shutdown.complete"}})

class Server(gunicorn.app.base.BaseApplication):
    def load_config(self):
        self.cfg.set("bind", "127.0.0.1:{port}")
        self.cfg.set("loglevel", "critical")
        self.cfg.set("worker_class", "{worker}")
        self.cfg.set("post_worker_init", self.start_node)
        if "{worker}" == "sync":
            self.cfg.set("worker_exit", lambda _, worker: worker.pid == os.getpid() and burst())

    def start_node(self, _worker):
        SyncNode.shared()
        if "{worker}" == "sync":
            say("ready")

    def load(self):
        return app

SyncNode.shared()
Server().run()
"""


@pytest.mark.parametrize("worker", ["sync", "uvicorn.workers.UvicornWorker"])
def test_gunicorn_stops_gracefully_with_a_node_in_each_process(worker: str) -> None:
    pytest.importorskip("gunicorn")
    pytest.importorskip("uvicorn")
    with expecting_bursts(), started(GUNICORN.format(port=free_port(), worker=worker)) as master:
        line = next_line(master)
        master.terminate()
        assert (line, *outcome(master)) == ("ready", 0, "")


# ---------------------------------------------------------------- forks and pools


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_forked_child_gets_the_default_action_even_right_after_the_fork(name: str) -> None:
    program = """
node = SyncNode().start()
for _ in range(20):
    if (pid := os.fork()) == 0:
        time.sleep(10)
        os._exit(0)
    os.kill(pid, signal.SIGTERM)
    assert os.waitpid(pid, 0)[1] == signal.SIGTERM
if os.fork() == 0:
    say(signal.getsignal(signal.SIGTERM).name, signal.pthread_sigmask(signal.SIG_BLOCK, []))
    os._exit(0)
os.wait()
burst()
terminate()
idle()
"""
    with expecting_bursts():
        assert run(program.replace("SIGTERM", name)) == (TERMINATED, "SIG_DFL set()")


def test_end_of_a_pool_loses_nothing() -> None:
    program = """
with multiprocessing.get_context("fork").Pool(3) as pool:
    pool.map(burst, range(3), chunksize=1)
"""
    with expecting_bursts(3):
        assert run(program) == (0, "")


def test_worker_ends_although_its_main_thread_stays_in_c() -> None:
    program = """
def work():
    burst()
    libc, mutex = ctypes.CDLL(None), ctypes.create_string_buffer(64)
    libc.pthread_mutex_lock(mutex)
    threading.Timer(0.1, terminate).start()
    libc.pthread_mutex_lock(mutex)

worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
say(worker.exitcode in (-signal.SIGTERM, 128 + signal.SIGTERM))
"""
    with expecting_bursts():
        assert run(program) == (0, "True")


def test_os_exit_of_the_application_still_ends_a_worker_at_once() -> None:
    program = """
def work():
    SyncNode.shared().client().join("room")
    sys.stdout.write(os.read(stdin, 1).decode())
    os._exit(3)

stdin = os.dup(0)
worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
say(worker.exitcode)
"""
    with SyncNode() as node, started(program) as process:
        node.wait_for("room", timeout=WAIT_S)
        assert outcome(process) == (0, "3")
        wait_until(lambda: [peer.state for peer in node.peers()] == ["down"], timeout=WAIT_S)


# ---------------------------------------------------------------- jobs, and a peer that is paused


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", str(tmp_path))
    return tmp_path


def on_disk(state: Path) -> list[tuple[int, int]]:
    """Return the saved jobs of each queue, and those that a running node has claimed."""
    stores = existing_stores(state.glob("state-*"))
    return [(x.saved, x.taken_up) for store in stores for x in store.summaries()]


def next_jobs(count: int) -> list[tuple[int, bool]]:
    with SyncNode() as node, node.subscribe("jobs", queue="workers") as jobs:
        return [
            (job.data, job.redelivered) for job in [jobs.get(timeout=WAIT_S) for _ in range(count)]
        ]


WORKER: Final = """
def work():
    node = SyncNode.shared()
    for number in range(3):
        node.publish("jobs", number, queue="workers")
    for job in node.subscribe("jobs", queue="workers"):
        if job.data == 1:
            {end}
"""
IN_A_PROCESS: Final = "multiprocessing.get_context('fork').Process(target=work).start()"
EXIT_BY_HANDLER: Final = "signal.signal(signal.SIGTERM, lambda *_: sys.exit()); terminate(); idle()"


@pytest.mark.usefixtures("state")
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
def test_only_an_interrupted_job_runs_again(end: str, start: str, expected) -> None:
    run(WORKER.format(end=end) + start)
    assert sorted(next_jobs(len(expected))) == expected


@pytest.mark.usefixtures("state")
def test_job_that_fails_in_a_spawned_worker_runs_again() -> None:
    source = PRELUDE + WORKER.format(end="raise KeyError") + "work()"
    arguments = source, {}
    run(f"multiprocessing.get_context('spawn').Process(target=exec, args={arguments}).start()")
    assert sorted(next_jobs(2)) == [(1, True), (2, False)]


PEER: Final = """
node = SyncNode(config=Config(suspicion_mult=200, forget_after_s=100_000)).start()
news = node.subscribe("news")
say("ready")
sys.stdin.read()
"""

WAITS_FOR_PEER: Final = """
from crdtpubsub._runtime.storage import saved_jobs
saved_jobs.CHECKPOINT_S = {checkpoint_s}
node = SyncNode(config=Config(suspicion_mult=200, forget_after_s=100_000)).start()
node.wait_for("news", timeout=30)
say("ready")
sys.stdin.readline()
node.publish("news", None)
for number in range(5):
    node.publish_nowait("jobs", number, queue="workers")
{end}
"""


@contextmanager
def waiting_for_a_paused_peer(
    state: Path, end: str = "terminate(); idle()", checkpoint_s: float = 3600
) -> Iterator[tuple[subprocess.Popen[str], subprocess.Popen[str]]]:
    program = WAITS_FOR_PEER.format(end=end, checkpoint_s=checkpoint_s)
    with started(PEER) as peer, started(program) as process:
        assert next_line(peer) == next_line(process) == "ready"
        suspend(peer.pid)
        print(file=process.stdin, flush=True)
        wait_until(lambda: on_disk(state) == [(0, 5)], timeout=WAIT_S)
        yield process, peer


def test_second_signal_ends_the_wait_and_the_jobs_are_saved_by_then(state: Path) -> None:
    with waiting_for_a_paused_peer(state) as (process, _):
        process.terminate()
        assert outcome(process) == (TERMINATED, "")  # the end of the wait would log a loss
    assert next_jobs(5) == [(number, True) for number in range(5)]


@pytest.mark.parametrize(
    ("first", "second"), [("SIGHUP", "SIGHUP"), ("SIGTERM", "SIGHUP"), ("SIGHUP", "SIGTERM")]
)
def test_hangup_beside_another_signal_does_not_end_the_wait(state: Path, first, second) -> None:
    """A closing terminal sends two, and systemd sends one with its `SIGTERM` at a logout."""
    with waiting_for_a_paused_peer(state, f"terminate(signal.{first}); idle()") as (process, peer):
        process.send_signal(signal.Signals[second])
        peer.send_signal(signal.SIGCONT)
        assert outcome(process)[0] == -signal.Signals[first]
        peer.communicate(timeout=WAIT_S)
    assert next_jobs(5) == [(number, False) for number in range(5)]  # a kill would mark them


def test_thread_cannot_replace_its_node_while_the_process_ends(state: Path) -> None:
    end = """
def reconnect():
    while node.healthy:
        time.sleep(0.01)
    try:
        say(SyncNode.shared(wait_for_peers=False))
    except Exception as error:
        say(type(error).__name__)

threading.Thread(target=reconnect).start()
terminate()
idle()
"""
    with waiting_for_a_paused_peer(state, end) as (process, _):
        assert next_line(process) == "ClosedError"


def test_close_that_takes_long_saves_its_jobs_too(state: Path) -> None:
    with waiting_for_a_paused_peer(state, "node.close()", checkpoint_s=0.1) as (process, _):
        process.kill()
    assert next_jobs(5) == [(number, True) for number in range(5)]


def test_saved_jobs_that_a_peer_then_adopts_run_once(state: Path) -> None:
    with waiting_for_a_paused_peer(state) as (process, peer):
        peer.send_signal(signal.SIGCONT)
        assert outcome(process) == (TERMINATED, "")
        assert on_disk(state) == []
        assert next_jobs(5) == [(number, False) for number in range(5)]
