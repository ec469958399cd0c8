"""Fixtures that several tests of the API share."""

import threading
from collections.abc import Callable, Iterator

import pytest

from crdtpubsub._runtime.reports import logs
from crdtpubsub._util.private_parts import warn_of_missing
from tests.support import stretching


@pytest.fixture
def fixed_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep nodes from stretching their timeouts under load, for a test that lets one expire."""
    stretching.turn_off(monkeypatch.setattr)
    monkeypatch.setenv(stretching.VARIABLE, "1")


@pytest.fixture
def no_log_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the start of a log thread raise `RuntimeError`, as in a process out of threads."""
    monkeypatch.setattr(logs, "thread", lambda *_: threading.main_thread())


@pytest.fixture
def missing_parts(caplog: pytest.LogCaptureFixture) -> Iterator[Callable[[], list[str]]]:
    """Return a function that lists the warnings of missing private parts in this test."""
    warn_of_missing.cache_clear()
    yield lambda: [text for text in caplog.messages if text.startswith("cannot find ")]
    warn_of_missing.cache_clear()


@pytest.fixture
def retry_delay_s(monkeypatch: pytest.MonkeyPatch) -> float:
    """Shorten the wait before the second repeat of a failed job, and return it."""
    monkeypatch.setattr("crdtpubsub._protocol.delivery.jobs.table.RETRY_DELAY_S", 0.3)
    return 0.3
