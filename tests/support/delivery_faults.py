"""Faults and shifts of time for the tests of message delivery."""

from time import monotonic

from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub._protocol.engine.membership import discovery
from crdtpubsub._runtime.clients import message
from tests.support.internals import core_of
from tests.support.waiting import WAIT_S


def advance_message_clock(monkeypatch, seconds):
    """Run the clock of messages that far ahead of the real one, which ages the existing ones."""
    monkeypatch.setattr(message, "monotonic", lambda: monotonic() + seconds)


def extend_seed_start(monkeypatch):
    """Let a new seed expect its cluster for as long as a test takes on a busy machine."""
    monkeypatch.setattr(discovery, "SEED_START_S", 3 * WAIT_S)


def signal_pause_gap(node):
    """Give all clients of a node the gap that a pause of its process causes."""
    core = core_of(node)
    core.transaction(core.clients.signal_gap, lambda _: None, GapCause.PAUSE, None)
