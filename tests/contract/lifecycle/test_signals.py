"""An unhandled `SIGTERM` or `SIGHUP` closes the nodes, and then ends the process."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from crdtpubsub import SyncNode
from tests.contract.lifecycle.programs import (
    TERMINATED,
    expecting_bursts,
    next_line,
    outcome,
    run,
    started,
)
from tests.support.processes.cluster import WAIT_S
from tests.support.systems import needs_linux
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("these signals, forks and /proc")]

# ---------------------------------------------------------------- the default action


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_process_delivers_its_messages_and_runs_no_more_of_its_code(name):
    program = f"""
import atexit
atexit.register(say, "exit function")
try:
    burst()
    terminate(signal.{name})
    idle()
finally:
    say("finally")
"""
    with expecting_bursts():
        assert run(program) == (-signal.Signals[name], "")


def test_all_nodes_close_also_those_of_other_threads():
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


def test_django_layer_whose_node_starts_under_async_to_sync():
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


def test_process_whose_nodes_have_closed_just_ends():
    assert run("SyncNode().start().close(); terminate(); idle()") == (TERMINATED, "")


def test_process_with_gevent():
    pytest.importorskip("gevent")
    program = "from gevent import monkey; monkey.patch_all()\n"
    program += "burst(); say('ready'); idle()"
    with expecting_bursts(), started(program) as process:
        assert next_line(process) == "ready"
        process.terminate()
        assert outcome(process) == (TERMINATED, "")


ENDLESS = {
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
def test_signal_during_publish_loses_no_accepted_message(api, moment, tmp_path):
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


@pytest.mark.root
def test_process_1_of_a_container_ends():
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

OWN_HANDLER = {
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


@pytest.mark.parametrize(
    ("case", "name"),
    [*[(case, "SIGTERM") for case in OWN_HANDLER], ("before", "SIGHUP"), ("ignored", "SIGHUP")],
)
def test_handler_of_the_application_wins(case, name):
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


# ---------------------------------------------------------------- forks and pools


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_forked_child_gets_the_default_action_even_right_after_the_fork(name):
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


def test_end_of_a_pool_loses_nothing():
    program = """
with multiprocessing.get_context("fork").Pool(3) as pool:
    pool.map(burst, range(3), chunksize=1)
"""
    with expecting_bursts(3):
        assert run(program) == (0, "")


def test_worker_ends_although_its_main_thread_stays_in_c():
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


def test_os_exit_of_the_application_still_ends_a_worker_at_once():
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
