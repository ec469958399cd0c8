"""Faults and shifts of time for the tests of message delivery."""

from time import monotonic

from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub._runtime.clients import message
from tests.support.internals import core_of


def advance_message_clock(monkeypatch, seconds):
    """Run the clock of messages that far ahead of the real one, which ages the existing ones."""
    monkeypatch.setattr(message, "monotonic", lambda: monotonic() + seconds)


def signal_pause_gap(node):
    """Give all clients of a node the gap that a pause of its process causes."""
    core = core_of(node)
    core.transaction(core.clients.signal_gap, lambda _: None, GapCause.PAUSE, None)
