"""Sends and receives the frames of a ZeroMQ socket, and keeps the GIL for all small ones.

pyzmq releases the GIL in each call, even in one that cannot block. Beside a computing thread, the
caller then waits a whole switch interval, 5 ms, to get it back. That limits a node to 200 frames a
second, and to 30 if its process has a tenth of a core. So these calls go to pyzmq's own libzmq
through `ctypes.PyDLL`, which keeps the GIL. None of them blocks. A large frame does release the
GIL, as long as that costs little: see `RELEASING_BYTES`.

pyzmq's calls remain where that library is not accessible, as on Windows, whose wheels link it
statically, or where the process has a second one.
"""

import errno
import sys
from collections.abc import Callable
from math import inf
from typing import Final, Protocol

import zmq

from crdtpubsub._util.system import monotonic

NO_WAIT: Final = int(zmq.NOBLOCK)

RELEASING_BYTES: Final = 16 * 1024
"""A frame of this size still releases the GIL. A publisher in a flood then fills the next batch
meanwhile, which saves a third of the frames and 8 % of the CPU time. On full cores, a reader would
otherwise run so rarely that its queue overflows."""

COSTLY_RELEASE_S: Final = 0.02
KEEPING_S: Final = 10.0
"""After a release that took that long, as in a throttled process, there is none for this time."""

_MESSAGE_WORDS: Final = 8
"""The size of a `zmq_msg_t`, in 64-bit words."""


class FrameCalls(Protocol):
    """The calls of one socket. Like the socket, they are for one thread at a time."""

    def send(self, frame: bytes) -> bool:
        """Queue a frame, or return False if the socket has no room."""

    def receive(self) -> bytes | None:
        """Return the next frame, or None if none waits."""

    def close(self) -> None:
        """Call this before the socket is closed."""


class _PyzmqCalls:
    def __init__(self, socket: zmq.Socket[bytes]) -> None:
        self._socket = socket

    def send(self, frame: bytes) -> bool:
        try:
            self._socket.send(frame, NO_WAIT)
        except zmq.Again:
            return False
        return True

    def receive(self) -> bytes | None:
        try:
            return self._socket.recv(NO_WAIT)
        except zmq.Again:
            return None

    def close(self) -> None:
        pass


class _Libzmq:
    """The functions of the libzmq that pyzmq has loaded."""

    def __init__(self) -> None:
        import ctypes  # noqa: PLC0415  (some builds of Python lack it)

        # A lookup in the extension module also searches the libraries that it depends on.
        path = sys.modules[zmq.backend.Socket.__module__].__file__
        library = ctypes.PyDLL(path, use_errno=True)
        # A host such as uWSGI may have loaded another libzmq first, which pyzmq then calls instead.
        global_send = getattr(ctypes.PyDLL(None), "zmq_send", library.zmq_send)
        addresses = {ctypes.cast(x, ctypes.c_void_p).value for x in (global_send, library.zmq_send)}
        if len(addresses) > 1:
            raise OSError("this process has two copies of libzmq")
        self.get_errno = ctypes.get_errno
        # Arguments that are converted in advance, without `argtypes`, save a fifth of a call.
        self.pointer = ctypes.c_void_p.from_param
        self.size = ctypes.c_size_t.from_param
        self.reference = ctypes.byref
        self.message_type = ctypes.c_uint64 * _MESSAGE_WORDS
        self.send = library.zmq_send
        self.init_message = library.zmq_msg_init
        self.receive = library.zmq_msg_recv
        self.data_of = ctypes.PyDLL(path).zmq_msg_data  # it cannot fail, so it need not save errno
        self.data_of.restype = ctypes.POINTER(ctypes.c_char)
        self.close_message = library.zmq_msg_close


class _LibzmqCalls(_PyzmqCalls):
    """Each function is read into a local name: CPython calls an attribute like a slow method."""

    def __init__(self, libzmq: _Libzmq, socket: zmq.Socket[bytes]) -> None:
        super().__init__(socket)
        self._libzmq = libzmq
        self._keeps_gil_until = -inf
        self._nothing_to_poll = [(socket, 0)]
        self._handle: object = libzmq.pointer(socket.underlying)
        self._message = libzmq.reference(libzmq.message_type())  # has the last frame
        libzmq.init_message(self._message)

    def send(self, frame: bytes) -> bool:
        size = len(frame)
        if size >= RELEASING_BYTES and (began_at := monotonic()) >= self._keeps_gil_until:
            is_sent = super().send(frame)
            self._on_released(began_at)
            return is_sent
        send = self._libzmq.send
        as_size = self._libzmq.size
        while send(self._handle, frame, as_size(size), NO_WAIT) < 0:
            if (code := self._libzmq.get_errno()) == errno.EAGAIN:
                return False
            _raise_unless_interrupted(code)
        return True

    def receive(self) -> bytes | None:
        receive = self._libzmq.receive
        while (size := receive(self._message, self._handle, NO_WAIT)) < 0:
            get_errno = self._libzmq.get_errno
            if (code := get_errno()) == errno.EAGAIN:
                return None
            _raise_unless_interrupted(code)
        data_of = self._libzmq.data_of
        frame: bytes = data_of(self._message)[:size]
        if size >= RELEASING_BYTES and (began_at := monotonic()) >= self._keeps_gil_until:
            zmq.zmq_poll(self._nothing_to_poll, 0)  # releases the GIL
            self._on_released(began_at)
        return frame

    def _on_released(self, began_at: float) -> None:
        if monotonic() > began_at + COSTLY_RELEASE_S:
            self._keeps_gil_until = began_at + KEEPING_S

    def close(self) -> None:
        self._handle = None  # libzmq rejects a null pointer, and would crash on a freed one
        self._libzmq.close_message(self._message)


def _raise_unless_interrupted(code: int) -> None:
    if code != errno.EINTR:
        raise zmq.ZMQError(code)


def _choose_calls() -> Callable[[zmq.Socket[bytes]], FrameCalls]:
    try:
        libzmq = _Libzmq()
    except ImportError, OSError, AttributeError, TypeError:
        return _PyzmqCalls
    return lambda socket: _LibzmqCalls(libzmq, socket)


frame_calls: Final = _choose_calls()
