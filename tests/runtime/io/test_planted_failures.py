"""An error in the I/O thread costs one item of work: the node counts it, logs it and continues."""

import contextlib
import logging
import threading
import time

import pytest

from crdtpubsub import ClosedError, Node, QueueFullError
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._runtime.io.thread import POLLS_FAILED_MAX
from tests.support.coroutines import async_test
from tests.support.internals import core_of, engine_of, mailbox_of, runtime_of
from tests.support.nodes import message, nodes, until

pytestmark = pytest.mark.net


def loop_of(node):
    """Return the loop that runs in the node's I/O thread."""
    return runtime_of(node).loop_receiver._take.__self__


PLANTED = "planted"


def plant(monkeypatch, target, method, *, times=1, when=lambda *_: True):
    """Make the next calls of one object's method fail in the I/O thread. Return their times."""
    real, failed = getattr(type(target), method), []

    def broken(self, *args, **kwargs):
        here = threading.current_thread() is not threading.main_thread()
        if here and self is target and len(failed) < times and when(*args):
            failed.append(time.monotonic())
            raise ValueError(PLANTED)
        return real(self, *args, **kwargs)

    monkeypatch.setattr(type(target), method, broken)
    return failed


WORK = {
    "poll": lambda loop: (loop.core.transport, "poll"),
    "transport": lambda loop: (loop.core.transport, "_on_connected"),
    "frame": lambda loop: (loop.core.engine, "accept_in_order"),
    "link": lambda loop: (loop.core.sender, "connected"),
    "lead": lambda loop: (loop.loop_receiver, "choose_thread"),
    "tick": lambda loop: (loop.core.engine, "handle"),
    "assemblies": lambda loop: (loop.assemblies, "sweep"),
    "seeds": lambda loop: (loop.addresses, "refresh"),
    "fan_out": lambda loop: (loop.core.fan_out, "flush"),
    "names": lambda loop: (loop.dialer, "poll"),
    "dial": lambda loop: (loop.dialer, "perform"),
    "taken": lambda loop: (loop.core, "send_acks"),
    "send": lambda loop: (loop.core.transport, "try_send"),
    "notes": lambda loop: (loop.core.reporter, "report"),
    "notices": lambda loop: (loop.core.reporter, "report_due"),
}
"""The I/O thread's activities by counter name, each with a method to break."""


async def check_delivery(*fleet):
    """Each publishes to a member on each other one."""
    for node in fleet:
        async with node.subscribe(node.name) as messages:
            for other in fleet:
                await other.wait_for(node.name, 1, timeout=20)
                await other.publish(node.name, other.name, confirm=20)
                assert (await messages.get(timeout=20)).data == other.name


@pytest.mark.slow
@pytest.mark.parametrize("what", WORK)
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_failed_work_is_skipped(what, monkeypatch, caplog):
    async with nodes(2) as (a, b):
        await a.join("hall", a.client("reader"))
        await b.wait_for("hall", 1, timeout=20)
        target, method = WORK[what](loop_of(a))
        due = (lambda event, *_: isinstance(event, ev.Tick)) if what == "tick" else None
        failed = plant(monkeypatch, target, method, **({"when": due} if due else {}))
        counters = core_of(a).counters  # `stats` would do some of the work itself

        def noticed():
            for node in (a, b):
                with contextlib.suppress(QueueFullError):  # the link between them is down
                    node.publish_nowait("hall", "not read yet")
            return counters[f"internal_errors_{what}"]

        async with Node(seeds=[a.endpoint], name="late") as late:
            await until(noticed, timeout=20)
            assert len(failed) == 1
            await until(lambda: {p.name for p in a.peers() if p.linked} == {"n1", "late"})
            await check_delivery(a, b, late)
        assert a.stats().counters["internal_errors"] == 1
    (record,) = [r for r in caplog.records if r.levelno >= logging.ERROR]
    assert what in record.getMessage()
    assert record.exc_info is not None
    assert str(record.exc_info[1]) == PLANTED


@async_test
async def test_failing_waker_does_not_block_others():
    async with nodes(2) as (a, b):
        broken_client = a.client("deaf")
        await broken_client.join("room")

        def break_into(bell):
            def broken():
                if threading.current_thread() is not threading.main_thread():
                    raise ValueError(PLANTED)
                bell.subscribe(broken)

            bell.subscribe(broken)

        break_into(runtime_of(a).bell)
        break_into(mailbox_of(broken_client).bell)
        async with a.subscribe("room") as messages:
            await b.wait_for("room", 2, timeout=20)
            await b.publish("room", "hello")
            assert (await message(messages)).data == "hello"
        async with Node(seeds=[b.endpoint], name="late"):
            await until(lambda: "late" in {peer.name for peer in a.peers()})
        assert a.stats().counters["internal_errors_wake"] > 0


@async_test
async def test_permanent_errors_do_not_cause_a_busy_loop(monkeypatch, caplog):
    async with nodes(2) as (a, b):
        engine = engine_of(a)
        ticks = plant(
            monkeypatch,
            engine,
            "handle",
            times=float("inf"),
            when=lambda event, *_: isinstance(event, ev.Tick),
        )
        await until(lambda: len(ticks) >= 7, timeout=20)  # after 10, 20, 40 ... ms
        assert ticks[6] - ticks[0] >= 0.6
        await b.publish("room", "hello")
        assert a.stats().counters["internal_errors_tick"] >= 7
    assert len([r for r in caplog.records if r.levelno >= logging.ERROR]) == 1


@async_test
async def test_node_closes_when_its_sockets_fail(monkeypatch, caplog):
    async with nodes(1) as [node]:
        polls = plant(monkeypatch, core_of(node).transport, "poll", times=float("inf"))
        await until(lambda: runtime_of(node).status.closing)
        assert len(polls) == POLLS_FAILED_MAX + 1
        with pytest.raises(ClosedError):
            await node.publish("room", "hello")
    assert "the node is closed" in caplog.text


@pytest.mark.parametrize("what", ["close_clients", "flush", "request_acks"])
@async_test
async def test_failed_step_of_close_skips_no_other(what):
    async with nodes(2) as (node, other), other.subscribe("room") as messages:
        await node.wait_for("room", timeout=20)
        core = loop_of(node).core
        with pytest.MonkeyPatch.context() as patch:
            if what == "flush":
                failed = plant(patch, core.sender, "unacknowledged")
            else:
                failed = plant(patch, core.sender if what == "request_acks" else core, what)
            await node.publish("room", "last words")
            await node.close()
            assert failed
        assert (await messages.get(timeout=20)).data == "last words"
        await until(lambda: not other.peers())  # it heard the goodbye
        assert core.counters["internal_errors_close"] == 1


@async_test
async def test_failed_removal_of_an_overflowed_client_is_retried(monkeypatch):
    async with nodes(1) as [node]:
        await node.client(max_pending=1, overflow="close").join("room")
        failed = plant(monkeypatch, core_of(node), "remove_batch")
        await until(lambda: not node.publish_nowait("room", 1))
        assert (len(failed), node.stats().counters["internal_errors_overflowed"]) == (1, 1)
