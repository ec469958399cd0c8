"""An unhandled `SIGTERM` or `SIGHUP` closes the nodes, and then ends the process."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.contract.lifecycle.programs import (
    TERMINATED,
    expecting_bursts,
    next_line,
    outcome,
    run,
    started,
)
from tests.support.systems import needs_linux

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


def test_process_with_gevent():
    pytest.importorskip("gevent")
    program = "from gevent import monkey; monkey.patch_all()\n"
    program += "burst(); say('ready'); idle()"
    with expecting_bursts(), started(program) as process:
        assert next_line(process) == "ready"
        process.terminate()
        assert outcome(process) == (TERMINATED, "")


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
