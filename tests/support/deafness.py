"""A node that is too busy to read, while it keeps sending."""

from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from crdtpubsub._runtime.io.thread import IOThread
from tests.support.internals import core_of


@contextmanager
def deaf(node):
    """Have the node's I/O thread put off all incoming frames until the end of the block."""
    core, receive, backlog = core_of(node), IOThread._receive, []

    def put_off(thread, data):
        return backlog.append((thread, data)) if thread.core is core else receive(thread, data)

    def catch_up():
        for thread, data in backlog:
            [*(receive(thread, data) or ())]

    with patch.object(IOThread, "_receive", put_off):
        yield
    core.run_locked(partial(core.wakeups.call_soon, "frame", catch_up))
