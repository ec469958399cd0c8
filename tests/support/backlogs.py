"""A backlog between real nodes that lasts exactly as long as a test needs it."""

from contextlib import contextmanager
from unittest.mock import patch

from tests.support.internals import core_of


@contextmanager
def unacknowledging(node):
    """Let a node read and answer, but acknowledge nothing, so that send windows to it stay full."""
    core = core_of(node)
    try:
        with patch.object(core.engine.cluster.inbound, "ack", return_value=None):
            yield
    finally:
        # Send the withheld acknowledgements. Without them, the node could count as silent.
        with core.lock:
            for node_id in core.engine.cluster.up():
                core.engine._send_ack(node_id)
            core.perform()
        core.transport.wake()


def flood(sender, channel):
    """Publish more than a new link's send window takes. Return how many messages."""
    count = 40
    for _ in range(count):
        sender.publish_nowait(channel, bytes(20_000))
    return count
