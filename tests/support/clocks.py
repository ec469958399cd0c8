"""Moves a clock of the library forward, so that a test need not wait."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest

from crdtpubsub._runtime.clients import message
from tests.support.internals import core_of

AGE_S = 1000


@pytest.fixture
def age(monkeypatch):
    """Return a function that makes the queued messages older than `AGE_S`."""

    def advance():
        clock = message.monotonic
        monkeypatch.setattr(message, "monotonic", lambda: clock() + 2 * AGE_S)

    return advance


@contextmanager
def woken_after(node, pause_s):
    """Make the node's workers see the time after a pause of its process."""
    post = core_of(node).dispatcher.jobs.post
    now = post.clock
    with patch.object(post, "clock", lambda: now() + pause_s):
        yield
