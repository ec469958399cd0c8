"""A KeyboardInterrupt at any point of start or close: the node closes, and no call hangs."""

import threading
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any, Final

import pytest

from crdtpubsub import ClosedError, SyncNode
from crdtpubsub._util.concurrency.threads import run
from tests.robustness.interrupting import SPARED
from tests.support.internals import node_of
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, held, wait_until

pytestmark = pytest.mark.net

EVERY: Final = {"start": 1, "close": 1, "drain": 5}  # a drain has some hundred places


@pytest.fixture
def safe_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Protect `Thread.start`, which is not interrupt-safe and not part of this library."""
    start = threading.Thread.start

    def start_unharmed(thread: threading.Thread) -> None:
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_unharmed)


@pytest.mark.usefixtures("safe_threads")
@pytest.mark.parametrize("what", EVERY)
def test_interrupt_anywhere_in_start_or_close_ends_the_node(what: str) -> None:
    """A thread that is recorded but not started would make `close` wait forever."""
    spared = SPARED | {"start_unharmed"}
    others = set(held()[0])  # such as the shared node of an earlier test
    for place in count(0, EVERY[what]):
        node = SyncNode("tcp://127.0.0.1:*")
        calls: dict[str, Callable[[], Coroutine[Any, Any, object]]] = {
            "start": node_of(node).start,
            "close": node_of(node).close,
            "drain": lambda: node_of(node).drain(timeout=WAIT_S),  # noqa: B023
        }
        if what != "start":
            node.start()
            node.client("c").join("room")
        call = calls[what]()
        broken = interrupted(place, lambda: run(call), spared=spared)  # noqa: B023
        call.close()
        node.close()
        wait_until(lambda: others.issuperset(held()[0]))
        with pytest.raises(ClosedError):
            node.members("room")
        if not broken:
            break
    assert place > 10
