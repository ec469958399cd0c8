"""Log handlers that are slow, locked, or use the node do not stop it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from crdtpubsub import SyncNode, WouldBlockError
from crdtpubsub.engine.effects import Noted
from crdtpubsub.runtime import logs
from tests.api.helpers import WAIT_S, wait_until
from tests.internals import core_of, runtime_of

pytestmark = pytest.mark.net

BIND = "tcp://127.0.0.1:*"


@contextmanager
def handled_by(emit: Callable[[str], object]) -> Iterator[None]:
    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            emit(record.getMessage())

    handler = Handler()
    logging.root.addHandler(handler)
    try:
        yield
    finally:
        logging.root.removeHandler(handler)


def cause_warning(node: SyncNode) -> None:
    """Return once the I/O thread has begun to log "something_new"."""
    core = core_of(node)
    with core.lock:
        core.notes.append(Noted("something_new", "", "somebody"))
    core.transport.wake()
    wait_until(lambda: not core.notes)


def test_handler_waits_for_a_confirmation_while_the_node_logs() -> None:
    def publish(text: str) -> None:
        if text == "of the application":
            cause_warning(here)
        here.publish("logs", text, confirm=WAIT_S)

    with SyncNode(BIND) as here, SyncNode(BIND, seeds=[here.endpoint]) as there:
        reader = there.client()
        reader.join("logs")
        here.wait_for("logs", 1, timeout=WAIT_S)
        with handled_by(publish):
            logging.getLogger("app").warning("of the application")
            assert reader.get(timeout=WAIT_S).data == "of the application"
            assert "something_new" in reader.get(timeout=WAIT_S).data


@pytest.mark.parametrize("lock", ["handler", "module"])
def test_node_runs_and_closes_while_logging_is_locked(
    caplog: pytest.LogCaptureFixture, lock: str
) -> None:
    """A signal may interrupt a handler, and `dictConfig` creates handlers under its lock."""
    caplog.set_level(logging.WARNING)  # empties the cache of `isEnabledFor`
    with caplog.handler.lock if lock == "handler" else logging._lock:
        with SyncNode(BIND) as node:
            cause_warning(node)
        assert runtime_of(node).ended()
    wait_until(lambda: "something_new" in caplog.text)


def test_handler_may_close_the_node() -> None:
    returned = []
    with SyncNode(BIND) as node, handled_by(lambda _: returned.append(node.close())):
        cause_warning(node)
        wait_until(lambda: returned)
        assert runtime_of(node).ended()


def test_record_names_its_origin_and_close_ends_the_thread(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with SyncNode(BIND, name="origin") as node:
        cause_warning(node)
    wait_until(lambda: not any("origin" in each.name for each in threading.enumerate()))
    [record] = [each for each in caplog.records if "something_new" in each.getMessage()]
    assert (record.name, record.module) == ("crdtpubsub", "reports")
    assert record.threadName == "crdtpubsub-origin"


def test_records_beyond_the_limit_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "QUEUED_MAX", 2)
    texts, released = [], threading.Event()
    with handled_by(lambda text: (texts.append(text), released.wait(WAIT_S))), logs.log_thread("n"):
        for number in range(10):
            logs.log.warning("%d", number)
            wait_until(lambda: texts)
        released.set()
        wait_until(lambda: len(texts) == 4)
    assert texts == ["0", "n: dropped 7 log records: a handler is too slow", "1", "2"]


@pytest.mark.usefixtures("no_log_thread")
def test_handler_in_the_io_thread_may_publish_but_not_wait() -> None:
    refused = []

    def publish(text: str) -> None:
        node.publish("logs", text)
        try:
            node.publish("logs", "confirmed", confirm=WAIT_S)
        except WouldBlockError:
            refused.append(text)

    with SyncNode(BIND) as node, node.subscribe("logs") as reader, handled_by(publish):
        cause_warning(node)
        assert "something_new" in reader.get(timeout=WAIT_S).data
        wait_until(lambda: refused)


@pytest.mark.usefixtures("no_log_thread")
def test_close_returns_if_the_io_thread_waits_for_the_caller(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtpubsub.api.waits.CLOSE_MAX_S", 0.0)
    monkeypatch.setattr("crdtpubsub.api.waits.LATE_MAX_S", 0.2)
    with SyncNode(BIND) as node, caplog.handler.lock:
        cause_warning(node)
        node.close()
        assert not runtime_of(node).ended()
    wait_until(runtime_of(node).ended)
