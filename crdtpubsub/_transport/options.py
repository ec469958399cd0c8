"""ZeroMQ options and limits. Each was measured; its comment says what it protects against."""

import os
from pathlib import Path
from threading import get_native_id
from typing import Final

import zmq

from crdtpubsub._transport.base import FRAME_BYTES_MAX
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import Lock, Thread, close, sleep, socket, thread
from crdtpubsub.errors import BindError, ConfigError

SEND_FRAMES_MAX: Final = 128
RECEIVE_FRAMES_MAX: Final = 256
"""The high-water marks of a link. ZeroMQ counts frames, not bytes, at both ends, so a link can hold
this many times the frame size. The outbox provides the limit in bytes."""

DRAIN_FRAMES_MAX: Final = 256
DRAIN_BYTES_MAX: Final = 1024 * 1024
DRAIN_MAX_S: Final = 0.1
"""One `poll` stops reading the inbound socket at any of these limits, so that the caller gets to
its other work. Even a few frames can take long: each read releases the GIL, and getting it back
from computing threads takes tens of milliseconds."""

ANSWER_BYTES_MAX: Final = 4096
"""The longest message that an outbound socket accepts. It receives only handshakes."""

FDS_PER_LINK: Final = 3 * system.FDS_PER_ZMQ_SOCKET + 3
"""The descriptors that one peer can take:

    3 ZeroMQ sockets   the link's, and the pair through which ZeroMQ reports the link's events
    3 connections      the link's, the peer's to this node, and one that tests if the peer listens
"""
FDS_SPARED: Final = 128
"""Descriptors that links never take, so that the application keeps some."""
FDS_WANTED: Final = 65_536
"""The target for the soft limit, enough for 10,000 links. The target is not the hard limit, which
may be 2**30: a child that inherited that, and closed every possible descriptor, would take
minutes."""
FDS_TO_START: Final = 32
"""Descriptors needed to start: half are opened at once, the others by the first links."""
THREADS_TO_START: Final = 2
"""The threads of a ZeroMQ context."""
FDS_STRANGERS: Final = 64
"""A node accepts as many incoming connections as it may have links, plus this many. Beyond that,
it shuts down the newest."""
SOCKETS_MAX: Final = 65535  # ZeroMQ's ceiling; the default is 1023

HANDSHAKE_S: Final = 5.0
"""Either side closes a connection whose handshake takes longer, such as a half-open one."""

_OPTIONS: Final = (
    (zmq.LINGER, 0),  # -1, the default, makes term() hang on one undeliverable message
    (zmq.HANDSHAKE_IVL, round(1000 * HANDSHAKE_S)),
    # No ZeroMQ heartbeats: they would break the connections of a paused or backlogged peer.
    (zmq.TCP_KEEPALIVE, 1),
    (zmq.TCP_KEEPALIVE_IDLE, 30),  # s
    (zmq.TCP_KEEPALIVE_INTVL, 10),  # s
    (zmq.TCP_KEEPALIVE_CNT, 3),
)

LISTEN_BACKLOG: Final = 1024  # all peers reconnect at once after an outage

INBOUND_OPTIONS: Final = (
    *_OPTIONS,
    (zmq.BACKLOG, LISTEN_BACKLOG),
    (zmq.RCVHWM, RECEIVE_FRAMES_MAX),
    (zmq.SNDHWM, 1),  # the inbound socket never sends
    (zmq.MAXMSGSIZE, FRAME_BYTES_MAX),
)

OUTBOUND_OPTIONS: Final = (
    *_OPTIONS,
    (zmq.IMMEDIATE, 1),  # without a connection a send fails visibly and queues nothing
    (zmq.CONNECT_TIMEOUT, 2000),  # ms; for an address that silently drops packets
    (zmq.RECONNECT_IVL, 100),  # ms
    # With this back-off, redialling 300 peers takes 0.3 % of a core. Without one, it takes 9 %.
    (zmq.RECONNECT_IVL_MAX, 5000),  # ms
    (zmq.SNDHWM, SEND_FRAMES_MAX),
    (zmq.RCVHWM, 1),
    (zmq.MAXMSGSIZE, ANSWER_BYTES_MAX),
)

SEED_OPTIONS: Final = (*OUTBOUND_OPTIONS, (zmq.RECONNECT_IVL_MAX, 200))  # ms
"""A link to a seed has a short back-off. A seed that restarts knows no peers until they redial it,
and calls on that seed wait for them for only twice this back-off: `SEED_REDIAL_S` in
`_protocol/engine/membership/discovery.py`."""


def needs_ipv6(endpoint: str) -> int:
    """Return the value of the option `zmq.IPV6`: 1, which allows both families, or 0 for IPv4.

    An IPv4 address gets 0, because ZeroMQ would otherwise report it as ::ffff:1.2.3.4.
    """
    host, _, _ = endpoint.removeprefix("tcp://").partition(":")
    return 0 if host.replace(".", "").isdecimal() else 1


def is_interface(endpoint: str) -> bool:
    """Return whether `endpoint` names a network interface, as in `tcp://eth0:7400`.

    Such an endpoint must be bound with `zmq.IPV6` off. Otherwise ZeroMQ would choose the
    interface's IPv6 address, which is often link-local or missing.
    """
    if not endpoint.startswith("tcp://"):
        return False
    host, _, _ = endpoint.removeprefix("tcp://").rpartition(":")
    return host in (name for _number, name in socket.if_nameindex())


def is_port_taken(error: BindError) -> bool:
    """Return whether the bind failed because another socket has that port."""
    return getattr(error.__cause__, "errno", None) == zmq.EADDRINUSE


def raise_fd_limit() -> int:
    """Raise the soft limit of open files if permitted, and return the resulting limit."""
    system.raise_file_limit(FDS_WANTED)
    return system.file_limit() or SOCKETS_MAX  # `file_limit` is None if there is no limit


def free_files(at_most: int) -> list[int]:
    """Return `at_most` free descriptor numbers, or fewer if the process has no more.

    The numbers are below half of the limit if possible. So a higher first number tells the caller
    that the process uses more than half of its descriptors.

    The sure way is to open that many descriptors, and close them again. But each of these calls
    releases the GIL, so beside computing threads they can take a second. A shortcut therefore tests
    the numbers just below half of the limit, which is cheap. They are usually free.
    """
    middle = min(system.file_limit() or FDS_WANTED, FDS_WANTED) // 2
    if middle > at_most and not any(map(_is_open, range(middle - at_most, middle))):
        return list(range(middle - at_most, middle))
    opened: list[int] = []
    try:
        opened.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(at_most - 1):
            opened.append(os.dup(opened[0]))
    except OSError:
        pass
    finally:
        for fd in opened:
            close(fd)
    return opened


def _is_open(fd: int) -> bool:
    try:
        os.get_inheritable(fd)
    except OSError:
        return False
    return True


def check_room_to_start(threads: int = THREADS_TO_START) -> None:
    """Check for enough descriptors and threads: without them ZeroMQ aborts the process.

    Raises:
        ConfigError: too few may still be opened or started.
    """
    if len(free_files(FDS_TO_START)) < FDS_TO_START:
        raise ConfigError(
            f"a node needs {FDS_TO_START} file descriptors to start, and this process has fewer "
            "left; close files, or raise the limit (ulimit -n)"
        )
    if not _can_start(threads):
        raise ConfigError(
            f"a node needs {threads} more threads to start, and this process may not start them; "
            "raise the limit (ulimit -u, TasksMax= of systemd, or the pids limit of the container)"
        )


def _can_start(threads: int) -> bool:
    """Return whether `threads` more threads can run at once, by starting that many.

    Return only when they have ended, so that they do not count against the limit any more.
    """
    gate = Lock()  # keeps each thread alive until all have started
    started: list[Thread] = []
    ids: list[int] = []

    def wait_for_gate() -> None:
        ids.append(get_native_id())
        with gate:
            pass

    gate.acquire()
    try:
        for _ in range(threads):
            worker = thread(wait_for_gate, "crdtpubsub-room")
            worker.start()
            started.append(worker)
    except RuntimeError:
        return False
    finally:
        gate.release()
        for worker in started:
            worker.join()
        for thread_id in ids:  # `join` returns just before the kernel releases the thread
            while Path(f"/proc/self/task/{thread_id}").exists():
                sleep(0.0001)
    return True
