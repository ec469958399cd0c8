"""Real nodes of local discovery, whose subscribers write to their peers' pipes."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

from crdtpubsub import Config, Node
from crdtpubsub._api.for_integrations import join_and_wait
from crdtpubsub._api.for_integrations.access import runtime_of
from crdtpubsub._crdt.delta import USUAL
from crdtpubsub._protocol.delivery.pipes import PipeCarrier
from crdtpubsub._protocol.engine.pipes.writer import PipeWriter
from crdtpubsub._protocol.engine.replication import silent_peers
from crdtpubsub._transport import pipe_exchange
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.conditions import wait_until
from crdtpubsub.errors import ConfigError
from tests.robustness.interrupting import SPARED, check
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.interrupts import interrupted
from tests.support.nodes import (
    WAIT_S,
    Resources,
    at_once,
    in_a_child,
    local_nodes,
    until,
    until_piped,
)
from tests.support.pipes import frozen, piped, put_to_sleep
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, needs_linux("pipes between nodes")]

KILLED_WRITER = """
import os, signal
from crdtpubsub import SyncNode
from crdtpubsub._transport.pipe import Pipe

def write_and_die(pipe, entry, generation):
    os.write(pipe.fd, entry)
    os.kill(os.getpid(), signal.SIGKILL)

signal.alarm(60)
with SyncNode() as node:
    while not node.stats().counters["pipe_writes"]:
        node.subscribe("warm").close()
    node.synced()
    Pipe.write = write_and_die
    node.client("last").join("room", wait="all")
"""


def exchange_of(node):
    return runtime_of(node).addresses.pipes.exchange


def directory_of(node):
    return Path(node.endpoint.removeprefix("ipc://")).parent


def counted(node, name):
    return node.stats().counters[name]


READS = {
    "members": lambda node: len(node.members("room")),
    "count": lambda node: node.count("room"),
    "with down": lambda node: len(node.members("room", include_down=True)),
    "publish": lambda node: at_once(node.publish("room", 1)).members,
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@async_test
async def test_cached_read_knows_a_subscriber_although_its_node_has_not_answered(read):
    async with piped(3) as (a, b, c), c.subscribe("room"):
        with frozen(b):
            assert len(b.members("room")) == 1
            assert [read(b) for _ in range(5)] == [1] * 5
            await join_and_wait(a.client(), "room")
            assert read(b) == 2


@async_test
async def test_closed_watch_has_the_joins_that_were_in_the_pipe():
    async with piped() as (a, b):
        changes = b.watch("room")
        await anext(changes)
        with frozen(b):
            await join_and_wait(a.client("ann"), "room")
            changes.close()
        assert [member.id async for change in changes for member in change.joined] == ["ann"]


@pytest.mark.parametrize("queue", [None, "workers"])
@async_test
async def test_keys_reach_the_successor_of_a_member_that_left_behind_messages(queue):
    async with piped() as (a, b), b.subscribe("news"):
        for n in range(10):
            async with a.subscribe("jobs", queue=queue) as jobs:
                assert b.count("jobs") == 1
                await b.publish("jobs", n, key=str(n))
                assert (await jobs.get(timeout=WAIT_S)).data == n
                await a.publish("news", bytes(200_000))


@async_test
async def test_leave_waits_for_all_slices_of_an_earlier_frame(monkeypatch):
    async with local_nodes(2, config=Config(slice_births=30)) as (a, b):
        await until_piped(a)
        ann = a.client("ann")
        await ann.join("room", wait="all")
        engine = core_of(b).engine
        receive = engine.receive
        listed_at_later_slices = []

        def receive_and_look(frame, *arguments):
            if frame.part:
                listed_at_later_slices.append(b.count("room"))
            receive(frame, *arguments)
            engine.pipe_reader.merge_due(system.monotonic())  # as another writer's entry would

        with frozen(b):
            monkeypatch.setattr(engine, "receive", receive_and_look)
            fallbacks = counted(a, "pipe_fallbacks")
            await a.join_many([(f"{n:0150}", ann) for n in range(60)], wait=False)
            await until(lambda: counted(a, "pipe_fallbacks") > fallbacks)
            await until(lambda: not core_of(a).sender.has_unsent)
            writes = counted(a, "pipe_writes")
            await ann.leave("room")
            await until(lambda: counted(a, "pipe_writes") > writes)
        await until(lambda: not b.count("room"))
        await a.synced()
        assert set(listed_at_later_slices) == {1}


@async_test
async def test_loop_of_subscriptions_lets_other_tasks_run():
    async with piped() as (a, _):
        other_task = asyncio.create_task(asyncio.sleep(0))
        for n in range(3):
            await (await a.subscribe(f"room{n}")).close()
        assert other_task.done()


@async_test
async def test_other_waits_still_need_answers():
    async with piped() as (a, b):
        with frozen(b):
            with pytest.raises(TimeoutError):
                await a.client().join("room", wait="all", timeout=0.05)
            with pytest.raises(TimeoutError):
                await a.synced(timeout=0.05)
            join = asyncio.create_task(join_and_wait(a.client(), "logouts", needs_answers=True))
            await asyncio.sleep(0)
            assert not core_of(a).engine.replication.join_acks._rounds["default"].last_sent.written
        await join


@pytest.mark.parametrize("wait", ["wait_for", "any change"])
@async_test
async def test_write_wakes_a_caller_that_waits_for_members(wait, monkeypatch):
    async with piped() as (a, b):
        await put_to_sleep(a, b, monkeypatch=monkeypatch)
        wakeups = core_of(b).wakeups
        if wait == "wait_for":
            waiting = asyncio.create_task(b.wait_for("room"))
        else:
            waiting = asyncio.create_task(wait_until(wakeups.bell, lambda: b.count("room")))
        await until(lambda: runtime_of(b).addresses.pipes.poller._is_polled)
        async with a.subscribe("room"), asyncio.timeout(WAIT_S):
            await waiting
        monkeypatch.undo()


@pytest.mark.parametrize("options", [{"config": Config(pipe_peers_max=0)}, {"secret": "s" * 40}])
@async_test
async def test_nodes_without_pipes(options):
    async with local_nodes(2, **options) as (a, b), a.subscribe("room"):
        assert runtime_of(a).addresses.pipes is None
        await b.wait_for("room", timeout=WAIT_S)


@pytest.mark.parametrize("failing", ["unnamed_memory", "unnamed_fifo"])
@async_test
async def test_node_starts_without_a_pipe_if_shared_memory_is_full(failing, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    before = Resources()
    monkeypatch.setattr(system, failing, fail)
    async with local_nodes(2) as (a, b), a.subscribe("room"):
        await b.wait_for("room", timeout=WAIT_S)
    await until(before.nothing_new)


@async_test
async def test_pipe_and_page_are_in_memory_and_have_no_name():
    async with piped() as (a, _):
        pipe = os.fstat(exchange_of(a).own.fd)
        page = os.fstat(exchange_of(a)._page_fd)
    assert pipe.st_dev == page.st_dev == os.lstat("/dev/shm/.").st_dev
    assert pipe.st_nlink == page.st_nlink == 0
    assert page.st_blocks * 512 >= page.st_size > 0


@async_test
async def test_pipe_of_another_version_is_not_used(monkeypatch):
    send = system.accept_and_send
    monkeypatch.setattr(system, "accept_and_send", lambda to, _, fds: send(to, b"pipe 2", fds))
    async with local_nodes(2) as (a, _), a.subscribe("room"):
        exchange = exchange_of(a)
        with frozen(a):  # behind the fetch
            assert exchange._retry_at
        await until(lambda: not exchange._fetching)
        assert not exchange.of_peers


@async_test
async def test_closed_nodes_leave_no_descriptor_and_no_file():
    before = Resources()
    async with piped(3) as (a, b, _):
        directory = directory_of(a)
        await b.close()
        await until(lambda: len(exchange_of(a).of_peers) == 1)
    await until(before.nothing_new)
    assert not directory.exists()


@async_test
async def test_pipe_without_its_reader_takes_writes():
    async with piped() as (a, b):
        with frozen(a):
            await b.close()
            (pipe,) = exchange_of(a).of_peers.values()
            assert os.write(pipe.fd, b"no SIGPIPE")
            assert not os.get_inheritable(pipe.fd)


@pytest.mark.parametrize("junk", [b"x", b"\x02" * 64, b"\x01\x00\x01" + bytes(26) + b"\xc1"])
@async_test
async def test_malformed_entry_loses_nothing_and_is_reported(junk, caplog):
    gaps = []
    async with piped() as (a, b):
        with frozen(b):
            os.write(exchange_of(b).own.fd, junk)
            room = await a.subscribe("room", on_gap=lambda: gaps.append(1))
            await b.publish("room", "hello")
        assert (await room.get(timeout=WAIT_S)).data == "hello"
        assert gaps
        await b.wait_for("room", timeout=WAIT_S)
        await until(lambda: "pipe_revoked" in caplog.text)
        await until_piped(a)


@async_test
async def test_merge_that_keeps_failing_is_given_up(monkeypatch):
    async with piped() as (a, b):
        with frozen(b), monkeypatch.context() as patch:
            patch.setattr(PipeCarrier, "merge", lambda *_: 1 / 0)
            await join_and_wait(a.client(), "room")
            for _ in range(2):
                with pytest.raises(ZeroDivisionError):
                    b.count("room")
            assert counted(b, "pipe_revoked") == 1
        await b.wait_for("room", timeout=WAIT_S)


@pytest.mark.slow
@async_test
async def test_interrupt_anywhere_in_the_merge_loses_no_join():
    async with piped() as (a, b):
        for at in count():
            await until_piped(a)
            with frozen(b):
                assert len(b.members("room")) == at
                await join_and_wait(a.client(), "room")
                was_reached = interrupted(at, lambda: b.count("room"), spared=SPARED)
                assert b.count("room") == at + 1
                check(b)
            if not was_reached:
                break
        assert at > 20
        assert not counted(b, "pipe_revoked")


@pytest.mark.slow
@async_test
async def test_interrupt_anywhere_in_the_write_leaves_later_subscribers_right(monkeypatch):
    monkeypatch.setattr(silent_peers, "SILENT_S", WAIT_S)
    async with piped() as (a, b):
        for at in count():
            await until_piped(a)
            client = a.client()
            subscribe = runtime_of(a).memberships.subscribe

            def act(client=client, subscribe=subscribe):
                subscribe(client._mailbox, [("room", None, USUAL)], "", listed=True)

            was_reached = interrupted(at, act, spared=SPARED)
            await join_and_wait(a.client(), "room")
            assert b.count("room") == a.count("room")
            if not was_reached:
                break
        assert at > 20


@async_test
async def test_forked_child_leaves_the_entries_to_its_parent():
    async with piped() as (a, b):
        with frozen(b):
            await join_and_wait(a.client(), "room")
            assert in_a_child([lambda: core_of(b).read(int)]) == ["None"]
            assert b.count("room") == 1


@pytest.mark.slow
@async_test
async def test_deleted_files_stop_neither_old_writers_nor_new_ones():
    async with piped() as (a, b):
        with frozen(a), frozen(b):
            shutil.rmtree(directory_of(a))
            await join_and_wait(a.client(), "room")
            assert b.count("room") == 1
        await until(lambda: len([*directory_of(a).glob("*.sock")]) == 2)
        async with Node() as new:
            await new.met(2, timeout=WAIT_S)
            await until_piped(new)


@async_test
async def test_pipes_give_their_descriptors_to_a_link(monkeypatch):
    monkeypatch.setattr(PipeWriter, "probe_new_peers", lambda *_: None)
    async with piped() as (a, b):
        transport = core_of(a).transport
        connect = transport.connect

        def connect_without_pipes(*arguments, **options):
            if exchange_of(a).of_peers:
                raise ConfigError("too many open files")
            connect(*arguments, **options)

        monkeypatch.setattr(transport, "connect", connect_without_pipes)
        monkeypatch.setattr(pipe_exchange, "RETRY_S", 0.0)
        async with Node():
            await a.met(2, timeout=WAIT_S)
            assert not counted(a, "dials_refused")
            monkeypatch.setattr(system, "file_limit", lambda: 2)
            await join_and_wait(a.client(), "room")
            await b.wait_for("room", timeout=WAIT_S)
            with frozen(a):
                assert not exchange_of(a).of_peers | exchange_of(a)._fetching


@pytest.mark.slow
@async_test
async def test_killed_writer_loses_no_change_and_the_next_node_removes_its_files():
    async with Node() as a:
        killed = await asyncio.to_thread(subprocess.run, [sys.executable, "-c", KILLED_WRITER])
        assert killed.returncode == -signal.SIGKILL
        (directory_of(a) / "orphan.pipe").touch()  # as if killed while it closed
        async with Node() as b:
            await b.met(1, timeout=WAIT_S)
            await until_piped(b)
            assert [member.id for member in a.members("room", include_down=True)] == ["last"]
            assert len([*directory_of(a).glob("*.pipe")]) == 2
