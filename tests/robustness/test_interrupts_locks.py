"""No interrupt skips the release of a lock."""

import dis
import subprocess
import sys
from functools import partial

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.internals import core_of, runtime_of
from tests.support.interrupts import interrupted
from tests.support.systems import needs_linux


@pytest.mark.net
def test_interrupt_anywhere_in_a_filtering_read_frees_the_lock() -> None:
    with SyncNode() as node:
        clients = [node.client() for _ in range(20)]
        for client in clients:
            client.join("room")
        core = core_of(node)
        read = partial(runtime_of(node).lookups.may_miss_members, DEFAULT_SCOPE, "room")
        place, left_locked = 0, []
        while interrupted(place, read):
            if core.lock.held_here():
                left_locked.append(place)
                core.lock.__exit__(None, None, None)  # or the node could not close
            place += 1
        assert place > 10
        assert left_locked == []


REAL_SIGNALS = """
import signal
from crdtpubsub._util.concurrency.native import RLock

def lock_and_release():
    with lock:
        pass

lock = RLock()
signal.signal(signal.SIGALRM, signal.default_int_handler)
for attempt in range(2000):
    try:
        signal.setitimer(signal.ITIMER_REAL, (20 + attempt % 17) / 1e6)
        while True:
            lock_and_release()
    except KeyboardInterrupt:
        assert not lock._is_owned()
"""


@needs_linux("a timer of microseconds")
def test_real_signal_at_the_start_of_a_block_frees_the_lock() -> None:
    """The library and `interrupted` both rely on this behaviour of CPython."""
    subprocess.run([sys.executable, "-c", REAL_SIGNALS], check=True)


@pytest.mark.parametrize("loop", ["[x for x in xs if x]", "for x in xs:\n  if x: f()"])
def test_handler_covers_the_jumps_of_a_loop(loop: str) -> None:
    """Otherwise an interrupt there would skip the release (cpython#130279)."""
    code = dis.Bytecode(f"with lock:\n {loop}")
    jumps = [step.offset for step in code if step.opname == "JUMP_BACKWARD"]
    assert jumps
    for jump in jumps:
        assert any(entry.start <= jump < entry.end for entry in code.exception_entries)
