"""Signals while a node holds its lock, or while it closes and waits for a paused peer."""

import signal
from contextlib import contextmanager

import pytest

from crdtpubsub._runtime.storage.job_store import existing_stores
from tests.contract.lifecycle.programs import (
    TERMINATED,
    expecting_bursts,
    next_jobs,
    next_line,
    outcome,
    run,
    started,
)
from tests.support.processes.cluster import WAIT_S, suspend
from tests.support.systems import needs_linux
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("these signals and /proc")]


def test_signal_under_the_lock_of_the_node():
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


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", str(tmp_path))
    return tmp_path


def on_disk(state):
    """Return the saved jobs of each queue, and those that a running node has claimed."""
    stores = existing_stores(state.glob("state-*"))
    return [(x.saved, x.taken_up) for store in stores for x in store.summaries()]


PEER = """
node = SyncNode(config=Config(suspicion_mult=200, forget_after_s=100_000)).start()
news = node.subscribe("news")
say("ready")
sys.stdin.read()
"""

WAITS_FOR_PEER = """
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
def waiting_for_a_paused_peer(state, end="terminate(); idle()", checkpoint_s=3600):
    program = WAITS_FOR_PEER.format(end=end, checkpoint_s=checkpoint_s)
    with started(PEER) as peer, started(program) as process:
        assert next_line(peer) == next_line(process) == "ready"
        suspend(peer.pid)
        print(file=process.stdin, flush=True)
        wait_until(lambda: on_disk(state) == [(0, 5)], timeout=WAIT_S)
        yield process, peer


def test_second_signal_ends_the_wait_and_the_jobs_are_saved_by_then(state):
    with waiting_for_a_paused_peer(state) as (process, _):
        process.terminate()
        assert outcome(process) == (TERMINATED, "")  # the end of the wait would log a loss
    assert next_jobs(5) == [(number, True) for number in range(5)]


@pytest.mark.parametrize(
    ("first", "second"), [("SIGHUP", "SIGHUP"), ("SIGTERM", "SIGHUP"), ("SIGHUP", "SIGTERM")]
)
def test_hangup_beside_another_signal_does_not_end_the_wait(state, first, second):
    """A closing terminal sends two, and systemd sends one with its `SIGTERM` at a logout."""
    with waiting_for_a_paused_peer(state, f"terminate(signal.{first}); idle()") as (process, peer):
        process.send_signal(signal.Signals[second])
        peer.send_signal(signal.SIGCONT)
        assert outcome(process)[0] == -signal.Signals[first]
        peer.communicate(timeout=WAIT_S)
    assert next_jobs(5) == [(number, False) for number in range(5)]  # a kill would mark them


def test_thread_cannot_replace_its_node_while_the_process_ends(state):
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


def test_close_that_takes_long_saves_its_jobs_too(state):
    with waiting_for_a_paused_peer(state, "node.close()", checkpoint_s=0.1) as (process, _):
        process.kill()
    assert next_jobs(5) == [(number, True) for number in range(5)]


def test_saved_jobs_that_a_peer_then_adopts_run_once(state):
    with waiting_for_a_paused_peer(state) as (process, peer):
        peer.send_signal(signal.SIGCONT)
        assert outcome(process) == (TERMINATED, "")
        assert on_disk(state) == []
        assert next_jobs(5) == [(number, False) for number in range(5)]
