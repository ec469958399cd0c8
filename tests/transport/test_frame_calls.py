"""Both ways to send and receive a frame behave alike; ours keeps the GIL for small frames."""

import os
import subprocess
import sys
import threading
import time
from importlib.util import module_from_spec
from pathlib import Path
from unittest.mock import patch

import pytest
import zmq

from crdtpubsub._transport import frame_calls as module
from crdtpubsub._transport.frame_calls import frame_calls
from tests.support.systems import needs_linux


def calls_without_ctypes():
    """Return what the module chooses in a Python that lacks ctypes: the calls of pyzmq."""
    copy = module_from_spec(module.__spec__)
    with patch.dict(sys.modules, ctypes=None):
        module.__spec__.loader.exec_module(copy)
    return copy.frame_calls


each_way = pytest.mark.parametrize(
    "calls_of", [frame_calls, calls_without_ctypes()], ids=["libzmq", "pyzmq"]
)


@pytest.fixture
def pair():
    with zmq.Context() as context, context.socket(zmq.PAIR) as a, context.socket(zmq.PAIR) as b:
        a.linger = b.linger = 0
        a.sndhwm = b.rcvhwm = 4
        a.bind("inproc://pair")
        b.connect("inproc://pair")
        yield a, b


@each_way
def test_frames_of_any_size_arrive_unchanged(pair, calls_of):
    sender, receiver = map(calls_of, pair)
    frames = [b"", b"\0", b"a\0b" * 11, bytes(range(256)) * 4096]
    assert all(map(sender.send, frames))
    assert [receiver.receive() for _ in frames] == frames
    assert receiver.receive() is None


@each_way
def test_closed_socket_raises(pair, calls_of):
    calls = calls_of(pair[0])
    calls.close()
    pair[0].close()
    with pytest.raises(zmq.ZMQError):
        calls.send(b"x")
    with pytest.raises(zmq.ZMQError):
        calls.receive()


@needs_linux("LD_PRELOAD")
def test_process_with_a_second_libzmq_uses_pyzmq(tmp_path):
    """uWSGI's ZeroMQ plugins cause that. A copy of the library is another library to the loader."""
    maps = Path("/proc/self/maps").read_text().split()
    library = Path(next(word for word in maps if "/libzmq" in word))
    renamed = library.read_bytes().replace(library.name.encode(), library.name.upper().encode())
    (tmp_path / "other.so").write_bytes(renamed)
    program = "import crdtpubsub._transport.frame_calls as m; assert m.frame_calls is m._PyzmqCalls"
    variables = {"LD_PRELOAD": str(tmp_path / "other.so"), "LD_LIBRARY_PATH": str(library.parent)}
    subprocess.run([sys.executable, "-c", program], env=os.environ | variables, check=True)


@needs_linux("a libzmq that ctypes can reach")
@pytest.mark.skipif(not getattr(sys, "_is_gil_enabled", lambda: True)(), reason="there is no GIL")
def test_no_other_thread_runs_between_frames(pair):
    sender, receiver = map(frame_calls, pair)
    turns, is_over = [], threading.Event()

    def take_turns():
        while not is_over.is_set():
            turns.append(time.sleep(0.0001))

    other, interval_s = threading.Thread(target=take_turns), sys.getswitchinterval()
    sys.setswitchinterval(100.0)  # so the other thread runs only if this one releases the GIL
    try:
        other.start()
        turns_before = len(turns)
        for _ in range(20_000):
            sender.send(b"x")
            receiver.receive()
        assert len(turns) == turns_before
    finally:
        sys.setswitchinterval(interval_s)
        is_over.set()
        other.join()


@needs_linux("a libzmq that ctypes can reach")
def test_large_frames_release_the_gil_unless_that_was_costly_of_late(pair, monkeypatch):
    sender, receiver = map(frame_calls, pair)
    clock, costs_s = [0.0], [0.005, 0.05, 0.005]

    def releasing_send(*_):
        clock[0] += costs_s.pop(0)

    monkeypatch.setattr(module, "monotonic", lambda: clock[0])
    monkeypatch.setattr(zmq.Socket, "send", releasing_send)
    frames = [bytes([number]) * module.RELEASING_BYTES for number in range(4)]
    assert all(map(sender.send, frames[:3]))
    clock[0] += module.KEEPING_S
    assert sender.send(frames[3])
    assert (receiver.receive(), receiver.receive(), costs_s) == (frames[2], None, [])


@needs_linux("a libzmq that ctypes can reach")
def test_received_large_frames_release_the_gil_by_the_same_rule(pair, monkeypatch):
    receiver = frame_calls(pair[1])
    clock, costs_s = [0.0], [0.005, 0.05, 0.005]

    def releasing_poll(*_):
        clock[0] += costs_s.pop(0)

    monkeypatch.setattr(module, "monotonic", lambda: clock[0])
    monkeypatch.setattr(zmq, "zmq_poll", releasing_poll)
    large = bytes(module.RELEASING_BYTES)
    for frame, pause_s, releases_left in [
        (b"small", 0, 3),
        (large, 0, 2),
        (large, 0, 1),
        (large, 0, 1),
        (large, module.KEEPING_S, 0),
    ]:
        clock[0] += pause_s
        pair[0].send(frame)
        assert (receiver.receive(), len(costs_s)) == (frame, releases_left)
