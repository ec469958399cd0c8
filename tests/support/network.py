"""A network namespace for the tests, with only loopback.

A node dials every address that it learns, also one with a flipped bit, or the port of a dead peer
that a parallel test has got meanwhile. So a process that has the right runs all its tests in a
namespace of its own. Without the right, the tests that corrupt or invent addresses, or listen
on all interfaces, are skipped: they use `private_network`.

A namespace belongs to a thread, and to the threads and processes that it starts afterwards.
"""

import ctypes
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final

import pytest

if sys.platform == "linux":
    import fcntl

SIOCSIFFLAGS: Final = 0x8914
IFF_UP: Final = 1
PR_CAP_AMBIENT: Final = 47
PR_CAP_AMBIENT_CLEAR_ALL: Final = 4
NAMESPACE: Final = "/proc/thread-self/ns/net"


@cache
def isolate() -> int | None:
    """Enter a new namespace. Return a descriptor of the machine's, or None without the right."""
    if sys.platform != "linux":
        return None
    machine = os.open(NAMESPACE, os.O_RDONLY)
    try:
        os.unshare(os.CLONE_NEWNET)
    except OSError:
        os.close(machine)
        return None
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    # `.ci/run` lends an ordinary user the right. The processes that tests start must not get it.
    ctypes.CDLL(None).prctl(
        PR_CAP_AMBIENT, *map(ctypes.c_ulong, (PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
    )
    return machine


@pytest.fixture
def private_network() -> None:
    """Skip the test unless nothing but loopback can be reached, and nothing can reach it."""
    if isolate() is None and [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.skip(
            "a network of one's own needs Linux, and root or `unshare -rn` with loopback up"
        )


@pytest.fixture
def machine_network() -> Iterator[None]:
    """Run the test in the machine's network, for a test that downloads a package."""
    with in_machine_network():
        yield


@contextmanager
def in_machine_network() -> Iterator[None]:
    if (machine := isolate()) is None:
        yield
        return
    with open(NAMESPACE, "rb") as private:  # noqa: PTH123
        os.setns(machine, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(private.fileno(), os.CLONE_NEWNET)
