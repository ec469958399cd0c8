"""Ports for benchmarks and tests that must name an address before a process listens there.

The kernel may give a port of `bind(0)` to another socket as soon as it is released. These ports lie
below its range, and parallel processes take turns through a shared counter.
"""

import socket
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from crdtpubsub._util import system

PORTS: Final = range(20_000, 30_000)
COUNTER: Final = Path(tempfile.gettempdir(), f"crdtpubsub-test-ports-{system.user_id()}")
"""Grows by one byte for each port. Appending is atomic, so no lock is needed."""


def free_port(count: int = 1) -> int:
    """Return the first of `count` consecutive ports that no other process is about to use."""
    for _ in PORTS:
        with COUNTER.open("ab", buffering=0) as counter:
            counter.write(bytes(count))
            first = PORTS[(counter.tell() - count) % len(PORTS)]
        with suppress(OSError):
            for port in range(first, first + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            return first
    raise AssertionError(f"no {count} consecutive ports are free in {PORTS}")
