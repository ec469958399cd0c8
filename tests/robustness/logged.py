"""Makes the I/O thread of a node log a warning."""

from crdtpubsub import SyncNode
from tests.support.internals import core_of
from tests.support.nodes import wait_until

BIND = "tcp://127.0.0.1:*"


def cause_warning(node: SyncNode) -> None:
    """Return once the I/O thread has begun to log "something_new"."""
    core = core_of(node)
    with core.lock:
        core.report("something_new", "somebody", text="a note")
    core.transport.wake()
    wait_until(lambda: not core.wakeups.soon)
