"""The index of each session's rooms: its cost, and that python-socketio's tables stay the same."""

from itertools import count
from random import Random

import pytest

from tests.support.steps import steps

pytest.importorskip("socketio", reason="python-socketio is not installed: pip install -e '.[dev]'")

import socketio

from crdtpubsub.socketio import AsyncManager, Manager
from crdtpubsub.socketio.room_index import IndexedManager


def cost_of_a_visit(manager, users):
    def connect(sid):
        for room in (None, sid, f"user.{sid}", "lobby"):
            manager.basic_enter_room(sid, "/", room, eio_sid=sid)

    def visit():
        connect("guest")
        assert sorted(manager.get_rooms("guest", "/")) == ["guest", "lobby", "user.guest"]
        manager.basic_disconnect("guest", "/")
        assert manager.get_rooms("guest", "/") == []

    for n in range(users):
        connect(f"sid-{n}")
    visit()
    return steps(visit)


@pytest.mark.parametrize("manager", [AsyncManager, Manager])
def test_cost_of_a_session_does_not_depend_on_the_other_rooms(manager):
    assert cost_of_a_visit(manager(), 200) < 1.1 * cost_of_a_visit(manager(), 20)


def tables_after_random_calls(manager):
    server = socketio.Server(client_manager=manager, async_mode="threading")
    server.eio.generate_id = map(str, count()).__next__
    rng = Random(1)
    sessions = []
    for n in range(500):
        namespace = rng.choice(["/", "/chat"])
        if len(sessions) < 4:
            sessions.append((manager.connect(f"eio-{n}", namespace), namespace))
        sid, namespace = rng.choice(sessions)
        room = rng.choice(["a", "b", 7])
        match rng.choice(["enter", "enter", "leave", "close", "disconnect"]):
            case "enter":
                manager.basic_enter_room(sid, namespace, room)
            case "leave":
                manager.basic_leave_room(sid, namespace, room)
            case "close":
                manager.basic_close_room(room, namespace)
            case "disconnect":
                sessions.remove((sid, namespace))
                manager._generate_ack_id(sid, print)  # noqa: SLF001
                manager.pre_disconnect(sid, namespace)
                manager.basic_disconnect(sid, namespace)
        rooms = set(manager.get_rooms(sid, namespace))
        yield rooms, manager.rooms, manager.callbacks, manager.pending_disconnect
    for sid, namespace in sessions:
        manager.basic_disconnect(sid, namespace)


def test_tables_equal_those_of_the_plain_manager():
    indexed = IndexedManager()
    plain = tables_after_random_calls(socketio.Manager())
    for tables, expected in zip(tables_after_random_calls(indexed), plain, strict=True):
        assert tables == expected
