"""Subscribe, then start the job: its first message arrives."""

import asyncio
import os
import signal
import time
from contextlib import contextmanager, suppress

import pytest

from crdtpubsub import ConfigError, Node, SyncNode
from crdtpubsub._protocol.engine.replication import silent_peers
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub.testing import private_cluster
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, never_skip_peers
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, at_once, nodes, until
from tests.support.processes.cluster import ROOT
from tests.support.processes.workers import Worker
from tests.support.systems import WINDOWS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.net

BIND = "tcp://127.0.0.1:*"

PUBLISHER = """
import json, os, sys
from crdtpubsub import SyncNode

with SyncNode("tcp://127.0.0.1:*", seeds=[]) as node:
    print(json.dumps([node.endpoint, os.getpid()]), flush=True)
    for line in sys.stdin:
        node.publish(*json.loads(line))
"""


@pytest.fixture
def patient(monkeypatch):
    """On a busy machine, a healthy peer must not count as hung."""
    never_skip_peers(monkeypatch)


@contextmanager
def publisher():
    worker = Worker(ROOT, 0, "publisher", [], PUBLISHER)
    try:
        yield worker, *worker.answer()
    finally:
        worker.kill()


def pause(pid):
    if WINDOWS:
        pytest.skip("Windows has no SIGSTOP")
    os.kill(pid, signal.SIGSTOP)
    os.waitpid(pid, os.WUNTRACED)


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("kind", ["channel", "pattern", "queue"])
@pytest.mark.parametrize("sharded", [(False, False), (True, True), (True, False), (False, True)])
@async_test
async def test_first_message_arrives_on_a_new_node_in_a_new_scope(kind, sharded):
    async def user(name):
        for job in range(5):
            channel = f"job.{name}.{job}"
            names = () if kind == "pattern" else (channel,)
            options = {} if kind == "channel" else {kind: f"{channel}*"}
            async with here.subscribe(*names, **options) as messages:
                await there.publish(channel, job)
                assert (await messages.get(timeout=WAIT_S)).data == job

    async with (
        nodes(2) as (seed, other),
        Node(BIND, seeds=[seed.endpoint], wait_for_peers=False) as new,
    ):
        here, there = new.scope("s", sharded=sharded[0]), other.scope("s", sharded=sharded[1])
        await asyncio.gather(*map(user, range(4)))


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
def test_first_message_reaches_a_blocking_subscriber():
    with (
        publisher() as (worker, endpoint, _),
        SyncNode(BIND, seeds=[endpoint], wait_for_peers=False) as node,
    ):
        for job in range(50):
            with node.subscribe(f"job.{job}") as messages:
                worker.send_command(f"job.{job}", job)
                assert messages.get(timeout=WAIT_S).data == job


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_hung_peer_is_skipped_and_only_later_subscribers_get_a_gap(monkeypatch):
    gaps = []
    with publisher() as (worker, endpoint, pid):
        async with Node(BIND, seeds=[endpoint], config=PATIENT) as node:
            with monkeypatch.context() as patch:
                patch.setattr(silent_peers, "SILENT_S", WAIT_S)
                old = await node.subscribe("old", on_gap=lambda: gaps.append("old"))
            pause(pid)
            began_at = time.monotonic()
            first = await node.subscribe("first", on_gap=lambda: gaps.append("first"))
            assert time.monotonic() - began_at >= silent_peers.SILENT_S
            second = node.subscribe("second", on_gap=lambda: gaps.append("second"))
            at_once(second.__aenter__())
            worker.signal(signal.SIGCONT)
            # The peer answers the two rounds one by one, and a subscriber may miss messages until
            # its own gap. `on_gap` runs in a read.
            reading = [asyncio.create_task(messages.get()) for messages in (first, second)]
            await until(lambda: {"first", "second"} <= {*gaps})
            for task in reading:
                task.cancel()
            await asyncio.wait(reading)
            for name, messages in {"old": old, "first": first, "second": second}.items():
                worker.send_command(name, name)
                assert (await messages.get(timeout=WAIT_S)).data == name
    assert {*gaps} == {"first", "second"}


@pytest.mark.usefixtures("patient")
@async_test
async def test_wait_can_be_declined_or_cancelled_and_ends_with_scope_and_node():
    with publisher() as (_, endpoint, pid):
        async with Node(BIND, seeds=[endpoint], config=PATIENT) as node, asyncio.timeout(WAIT_S):
            await node.met(1)
            pause(pid)
            with pytest.raises(ConfigError, match="wait must be"):
                node.subscribe("a", wait="all")
            declined = at_once(node.subscribe("a", wait=False).__aenter__())
            unentered = node.subscribe("a")
            with pytest.raises(TimeoutError, match="no message"):
                await unentered.get(timeout=0)
            assert declined.client.channels == unentered.client.channels == ("a",)

            scope = node.scope("s")
            cancelled, of_node, of_scope = [
                asyncio.ensure_future(x.subscribe("b")) for x in (node, node, scope)
            ]
            await asyncio.sleep(0)  # the tasks begin to wait
            assert node.count("b") + scope.count("b") == 3
            cancelled.cancel()
            await asyncio.wait([cancelled])
            assert node.count("b") == 1
            assert not of_scope.done()
            await scope.close()
            assert (await of_scope).client.channels == ()
            assert not of_node.done()
            await node.close()
            assert (await of_node).client.closed


def read_until_gap(messages, gaps):
    def has_gap():
        with suppress(TimeoutError):
            messages.get(timeout=0)  # `on_gap` runs in a read
        return gaps

    wait_until(has_gap)


@pytest.mark.usefixtures("patient")
def test_signal_handler_inside_another_call_does_not_wait_and_gets_a_gap():
    made, gaps = [], []

    def subscribe(*_):
        made.append(node.subscribe("a", on_gap=lambda: gaps.append(1)))

    with publisher() as (worker, endpoint, _), SyncNode(BIND, seeds=[endpoint]) as node:
        node.met(1, timeout=WAIT_S)
        before = signal.signal(signal.SIGINT, subscribe)
        try:
            with core_of(node).lock:
                signal.raise_signal(signal.SIGINT)
                assert made
        finally:
            signal.signal(signal.SIGINT, before)
        read_until_gap(made[0], gaps)
        node.synced(timeout=WAIT_S)
        worker.send_command("a", "later")
        assert made[0].get(timeout=WAIT_S).data == "later"


@pytest.mark.usefixtures("patient")
def test_blocking_subscribe_waits_for_a_slow_peer_while_its_own_node_runs(monkeypatch):
    checks = []

    def is_healthy(_runtime):
        checks.append(1)
        if len(checks) == 5:  # the call has outlasted `CLOSE_WAIT_MAX_S` five times
            worker.signal(signal.SIGCONT)
        return True

    with (
        publisher() as (worker, endpoint, pid),
        SyncNode(BIND, seeds=[endpoint], config=PATIENT) as node,
    ):
        node.met(1, timeout=WAIT_S)
        pause(pid)
        with monkeypatch.context() as patch:
            patch.setattr("crdtpubsub._api.suspending.CLOSE_WAIT_MAX_S", 0.01)
            patch.setattr(Runtime, "healthy", property(is_healthy))
            messages = node.subscribe("a")
        assert len(checks) >= 5
        worker.send_command("a", "first")
        assert messages.get(timeout=WAIT_S).data == "first"


@pytest.mark.usefixtures("patient")
def test_blocking_subscribe_that_stops_waiting_for_its_own_node_gives_a_gap(monkeypatch):
    gaps = []
    with publisher() as (_, endpoint, _), SyncNode(BIND, seeds=[endpoint]) as node:
        node.met(1, timeout=WAIT_S)
        with monkeypatch.context() as patch, io_thread_busy(node):
            patch.setattr("crdtpubsub._api.suspending.CLOSE_WAIT_MAX_S", 0.01)
            patch.setattr("crdtpubsub._runtime.runtime.LATE_MAX_S", 0.01)
            messages = node.subscribe("a", on_gap=lambda: gaps.append(1))
        read_until_gap(messages, gaps)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
def test_frozen_local_node_delays_the_first_calls_briefly_and_is_logged_once(caplog):
    with (
        private_cluster(),
        SyncNode.from_env(wait_for_peers=False) as frozen,
        io_thread_busy(frozen),
        SyncNode.from_env(config=PATIENT, wait_for_peers=False) as node,
    ):
        node.subscribe("a", on_gap=lambda: None).close()
        for _ in range(3):
            assert node.met(0) == ()
        # The calls have returned before the peer timeout, which `PATIENT` makes very long.
        assert core_of(node).engine.unknown("default").awaited != []
    (text,) = [x.getMessage() for x in caplog.records if x.crdtpubsub_kind == "met_incomplete"]
    assert f"pid {os.getpid()}" in text
