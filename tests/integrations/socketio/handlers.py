"""The event handlers of each server in these tests."""

from collections.abc import Callable
from typing import Any


def handlers(sio: Any) -> dict[str, Callable[..., Any]]:
    """Return the handler of each event. Those of an `AsyncServer` return coroutines."""
    return {
        "enter": sio.enter_room,
        "leave": sio.leave_room,
        "close": lambda sid, room: sio.close_room(room),
        "say": lambda sid, room, text: sio.emit("said", text, room=room),
        "ask": lambda sid, other, text: sio.call("question", text, to=other, timeout=20),
        "kick": lambda sid, other: sio.disconnect(other),
        "who": lambda sid, room: sio.manager.participants("/", room),
    }


def listens(port: int) -> None:
    """Tell the test."""
    print(port, flush=True)
