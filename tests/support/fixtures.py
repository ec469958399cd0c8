"""Fixtures that several tests of the API share."""

import threading

import pytest

from crdtpubsub.runtime.reports import logs


@pytest.fixture
def no_log_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the start of a log thread raise `RuntimeError`, as in a process out of threads."""
    monkeypatch.setattr(logs, "thread", lambda *_: threading.main_thread())
