"""The managers without a web server: settings, life, lists of sessions, what they log."""

import asyncio
import json
import logging
import os
import sys
from types import ModuleType, SimpleNamespace

import pytest

from crdtpubsub import ConfigError, Node, PayloadTooLargeError, SyncNode
from crdtpubsub._api.for_integrations import runtime_of
from tests.integrations.gaps import signal_gap
from tests.support.coroutines import async_test
from tests.support.faults import paused_and_hidden, silence
from tests.support.internals import core_of
from tests.support.nodes import (
    PATIENT,
    WAIT_S,
    Resources,
    draining,
    forked,
    nodes,
    until,
    wait_until,
)
from tests.support.payloads import repeated

pytest.importorskip("socketio", reason="python-socketio is not installed: pip install -e '.[dev]'")


import socketio

from crdtpubsub._api.for_integrations import hidden_strangers, join_and_wait
from crdtpubsub.socketio import AsyncManager, Manager
from tests.integrations.socketio.without_sockets import (
    BlockingServer,
    Server,
    ends_listeners,
    servers,
)

pytestmark = pytest.mark.net


# ---------------------------------------------------------------- settings


@pytest.mark.parametrize("manager", [AsyncManager, Manager])
def test_settings_are_checked_at_once(manager):
    for refused in ({"channel": "redis://:sesame@host/0"}, {"url": "redis://:sesame@host/0"}):
        with pytest.raises(ConfigError, match=r"a name, got a URL \(redis://.*as broker=") as said:
            manager(**refused)
        assert "sesame" not in str(said.value)
    with pytest.raises(ConfigError, match="channel must be a str, got 7"):
        manager(7)
    with pytest.raises(ConfigError, match="the port is missing"):
        manager(seeds=["nowhere"])
    with pytest.raises(TypeError, match="redis_options"):
        manager(redis_options={})
    before = Resources()
    made = manager("chat", True, logging.getLogger("mine"), json, seeds=["tcp://127.0.0.1:1"])
    assert before.nothing_new(), "the constructor opens nothing"
    assert (made.channel, made.write_only, made.json) == ("chat", True, json)
    assert made.logger.name == "mine"


def test_eventlet_is_refused(monkeypatch):
    server = SimpleNamespace(eio=SimpleNamespace(async_mode="eventlet"))
    with pytest.raises(ConfigError, match=r"eventlet is not supported.*async_mode='threading'"):
        Manager().set_server(server)
    patcher = ModuleType("eventlet.patcher")
    patcher.is_monkey_patched = lambda name: name == "thread"
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with pytest.raises(ConfigError, match="eventlet"):
        Manager(write_only=True)


def test_gevent_needs_its_patch():
    pytest.importorskip("gevent")
    server = socketio.Server(async_mode="gevent", client_manager=Manager())
    with pytest.raises(ConfigError, match=r"async_mode='gevent' needs gevent.monkey.patch_all\(\)"):
        server.manager.initialize()


# ---------------------------------------------------------------- life


@async_test
async def test_server_on_a_draining_node_lists_its_sessions_and_gets_emits():
    async with servers("a", "b") as (a, b):
        sid = await b.connected("client")
        await a.emit("news")
        await until(lambda: b.sent)
        async with draining(node := await Node.shared(name="b")):
            late_sid = await b.connected("late client")
            await b.enter_room(late_sid, "user:ann")
            await node.synced(timeout=WAIT_S)
            assert {*await a.manager.participants()} == {sid, late_sid}
            assert await a.manager.participants("/", "user:ann") == [late_sid]
            await a.emit("logout", to=sid)
            await until(lambda: b.sent[1:] == [("client", '2["logout"]')])


@async_test
async def test_gaps_are_logged_once(caplog):
    async with servers("a", "b") as (a, b):
        await b.connected("client")
        for number in range(1, 4):
            await a.emit("news", number)
            await until(lambda: len(b.sent) == number)  # noqa: B023
            assert caplog.text.count("may have missed events") == (number > 1)
            signal_gap(await Node.shared(name="b"))
        assert [record.levelname for record in caplog.records] == ["WARNING"]


@ends_listeners
def test_blocking_manager_logs_gaps_once(caplog):
    with SyncNode() as node:
        server, script = BlockingServer(node=node), Manager(write_only=True, node=node)
        server.manager.connect("client", "/")
        for number in (1, 2):
            signal_gap(node)
            script.emit("news", number)
            wait_until(lambda number=number: len(server.sent) == number)
    server.wait_for_listener()
    assert caplog.text.count("may have missed events") == 1


@pytest.fixture
def closed_nodes(monkeypatch):
    """Close the node of each listener while it subscribes, as if the process were ending."""
    closed = []

    async def close_and_join(*arguments):
        closed.append(node := await Node.shared())
        assert len(closed) == 1
        await node.close()
        await join_and_wait(*arguments)

    monkeypatch.setattr("crdtpubsub.socketio.base.join_and_wait", close_and_join)
    return closed


@ends_listeners
def test_listener_starts_no_other_node_if_its_node_closes_while_it_subscribes(closed_nodes):
    BlockingServer().wait_for_listener()
    assert len(closed_nodes) == 1


@async_test
async def test_other_channels_and_malformed_messages_are_ignored():
    async with servers("a", "b") as (a, b), servers("c", channel="other\n" * 99) as (c,):
        await b.connected("client")
        await c.connected("client")
        scope = (await Node.shared(name="a")).scope("socketio.socketio")
        await a.emit("news", 1)
        for junk in (
            None,
            7,
            "text",
            [],
            ["x"],
            [1, 2],
            ["x", "{"],
            ["x", "7"],
            {"method": "emit"},
        ):
            await scope.publish("emits", junk)
        await a.emit("news", 2)
        await until(lambda: len(b.sent) == 2)
        assert await a.manager.participants() == await b.manager.participants()
        assert len(await c.manager.participants()) == 1
        assert c.sent == []


@async_test
async def test_async_manager_listens_in_a_given_scope_once_it_is_open():
    async with Node() as node:
        scope = node.scope("mine")
        server = Server(node=scope)
        sid = await server.connected("client")
        await scope.close()
        await asyncio.sleep(0.01)  # the listener fails to join
        await node.scope("mine").wait_for("emits", timeout=WAIT_S)
        script = AsyncManager("other", write_only=True, node=scope)
        await script.emit("news", 1)
        await until(lambda: server.sent)
        assert await script.participants() == [sid]
        assert await AsyncManager("mine", node=node).participants() == []
        server.manager.thread.cancel()
        with pytest.raises(ConfigError, match="must be a SyncNode or a SyncScope"):
            Manager(node=node)


@async_test
async def test_write_only_managers_disconnect_without_a_server():
    async with servers("a") as (a,):
        first, second = await a.connected("first"), await a.connected("second")
        await AsyncManager(write_only=True, name="a").disconnect(first, "/")
        await asyncio.to_thread(Manager(write_only=True, name="a").disconnect, second, "/")
        await until(lambda: not any(a.manager.is_connected(sid, "/") for sid in (first, second)))


def test_forked_process_has_a_node_of_its_own(caplog):
    manager = Manager(write_only=True)
    manager.emit("news", 1)
    parent, host_id = SyncNode.shared().id, manager.host_id

    def emit():
        assert manager.host_id != host_id  # or the servers of both would ignore each other
        manager.emit("news", 2)
        assert SyncNode.shared().id != parent
        SyncNode.shared().close()

    assert os.waitpid(forked(emit), 0)[1] == 0
    manager.emit("news", 3)
    assert (SyncNode.shared().id, manager.host_id) == (parent, host_id)
    SyncNode.shared().close()
    manager.emit("news", 4)  # and starts another
    SyncNode.shared().close()
    warning = "emit reached nobody: no server is running, or none answered in time"
    assert [text.startswith(warning) for text in caplog.messages] == [True]


@pytest.mark.parametrize("write_only", [False, True])
@async_test
async def test_first_emit_that_reaches_no_server_names_the_causes(write_only, caplog):
    async with servers("web") as (web,), servers("task", cluster="shop") as (task,):
        await web.connected("client")
        emitter = AsyncManager(write_only=True, name="task", cluster="shop") if write_only else task
        for _ in range(3):
            await emitter.emit("news", 1)
    assert len(caplog.messages) == 1
    for cause in ("another user", "another container", "others run in 'default'", "same channel"):
        assert [text for text in caplog.messages if cause in text] == caplog.messages[:1]


@async_test
async def test_warning_of_isolation_accepts_any_kind_of_logger(caplog):
    adapter = logging.LoggerAdapter(logging.getLogger("shop"))
    async with Node() as node:
        await AsyncManager(write_only=True, logger=adapter, node=node).emit("news", 1)
    (record,) = caplog.records
    assert record.name == "shop"
    assert "reached nobody" in record.getMessage()


@async_test
async def test_delivery_failures_are_logged_and_usage_errors_raised(caplog):
    async with Node("tcp://127.0.0.1:*") as node, servers("a", bind=node.endpoint) as (a,):
        sid = await a.connected("client")
        await a.emit("news", 1)
        assert a.sent == [("client", '2["news",1]')], "its own clients are served"
        assert a.manager.is_connected(sid, "/")
        assert any("cannot listen on" in message for message in caplog.messages)
        with pytest.raises(TypeError, match="not JSON serializable"):
            await AsyncManager(write_only=True).emit("news", object())


# ---------------------------------------------------------------- sessions


@async_test
async def test_logout_reaches_a_session_on_a_hidden_server():
    async with servers("a", "b") as (a, b):
        await a.connected("1")
        sid = await b.connected("2")
        await b.enter_room(sid, "user:ann")
        await until(lambda: a.manager.participants("/", "user:ann"))
        here, there = await Node.shared(name="a"), await Node.shared(name="b")
        with core_of(there).lock:  # its I/O thread cannot answer
            silence(here, there.id)
            for room in ("user:ann", sid):
                assert await a.manager.participants("/", room, include_down=True) == [sid]
            await a.disconnect(sid)
        await until(lambda: not b.manager.is_connected(sid, "/"))


@pytest.mark.parametrize("starts_later", [True, False])
@async_test
async def test_participants_names_a_hidden_server_whose_sessions_are_unknown(
    caplog, *, starts_later
):
    """The script's node either never meets that server, or has not opened its sessions yet."""
    async with nodes(2, config=PATIENT) as (seed, paused):
        server = socketio.AsyncServer(client_manager=AsyncManager(node=paused))
        await server.manager.participants()  # opens its list of sessions
        await server.manager.connect("1", "/")
        await until(
            lambda: (
                "socketio-sessions.socketio"
                in runtime_of(seed).lookups.scopes_of_peers()[paused.id]
            )
        )
        newcomer = Node(bind="tcp://127.0.0.1:*", seeds=[seed.endpoint], config=PATIENT)
        with paused_and_hidden(seed, paused):
            async with newcomer:
                await until(lambda: hidden_strangers(newcomer))
                script = AsyncManager(write_only=True, node=newcomer if starts_later else seed)
                assert await script.participants() == []
                assert "may have missed sessions" not in caplog.text
                for _ in range(2):
                    assert await script.participants(include_down=True) == []
    (warning,) = [text for text in caplog.messages if "may have missed sessions" in text]
    assert warning.endswith("no answer from n1")


@async_test
async def test_repeated_object_is_refused_before_it_is_encoded():
    with pytest.raises(PayloadTooLargeError, match="the event is at least"):
        await AsyncManager(write_only=True).emit("news", repeated())
    with pytest.raises(PayloadTooLargeError, match="the event is at least"):
        Manager(write_only=True).emit("news", data=repeated())
