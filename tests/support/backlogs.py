"""A backlog between real nodes that lasts exactly as long as a test needs it."""

from contextlib import contextmanager

from tests.support.internals import core_of


@contextmanager
def unacknowledging(node):
    """Let a node read and answer, but acknowledge nothing, so that send windows to it stay full."""
    returns = core_of(node).engine.returns
    returns.may_acknowledge = lambda _: False
    try:
        yield
    finally:
        del returns.may_acknowledge


def flood(sender, channel):
    """Publish more than a new link's send window takes. Return how many messages."""
    count = 40
    for _ in range(count):
        sender.publish_nowait(channel, bytes(20_000))
    return count
