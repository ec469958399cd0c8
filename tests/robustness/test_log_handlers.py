"""Log handlers that are slow, locked, or use the node do not stop it."""

import asyncio
import logging
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._runtime.reports import logs
from tests.robustness.logged import BIND, cause_warning
from tests.support.internals import runtime_of
from tests.support.nodes import WAIT_S, wait_until
from tests.support.processes.cluster import ROOT

pytestmark = pytest.mark.net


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
    with caplog.handler.lock if lock == "handler" else logging._lock:  # noqa: SLF001
        with SyncNode(BIND) as node:
            cause_warning(node)
        assert runtime_of(node).stopped()
    wait_until(lambda: "something_new" in caplog.text)


def test_handler_may_close_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "CLOSE_MAX_S", 10 * WAIT_S)  # a wait for itself would show
    monkeypatch.setattr("crdtpubsub._runtime.runtime.CLOSE_WAIT_MAX_S", 10 * WAIT_S)
    returned = []
    with SyncNode(BIND) as node, handled_by(lambda _: returned.append(node.close())):
        cause_warning(node)
        wait_until(lambda: returned)
        wait_until(runtime_of(node).stopped)


@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError])
def test_logging_continues_after_a_handler_failed(
    error: type[BaseException], capsys: pytest.CaptureFixture[str]
) -> None:
    texts = []

    def fail(text: str) -> None:
        texts.append(text)
        raise error

    with handled_by(fail), logs.LogThread(lambda: "n").attached():
        logs.log.warning("one")
        logs.log.warning("two")
        wait_until(lambda: texts == ["one", "two"])
    assert error.__name__ in capsys.readouterr().err


def test_records_beyond_the_limit_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "QUEUED_MAX", 2)
    texts, released = [], threading.Event()
    with (
        handled_by(lambda text: (texts.append(text), released.wait(WAIT_S))),
        logs.LogThread(lambda: "n").attached(),
    ):
        for number in range(10):
            logs.log.warning("%d", number)
            wait_until(lambda: texts)
        released.set()
        wait_until(lambda: len(texts) == 4)
    assert texts == ["0", "n: dropped 7 log records: a handler is too slow", "1", "2"]


@pytest.mark.usefixtures("no_log_thread")
def test_close_returns_if_the_io_thread_waits_for_the_caller(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtpubsub._runtime.runtime.CLOSE_WAIT_MAX_S", 0.2)
    with SyncNode(BIND) as node, caplog.handler.lock:
        cause_warning(node)
        node.close()
        assert not runtime_of(node).stopped()
    wait_until(runtime_of(node).stopped)


def output_of(program: str, *arguments: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        cwd=ROOT, capture_output=True, text=True, timeout=3 * WAIT_S, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


SLOW_AT_THE_EXIT = """
import gc, logging, multiprocessing, sys, time
from crdtpubsub import SyncNode
from crdtpubsub._runtime.reports import logs
from tests.robustness.logged import BIND, cause_warning

class Slow(logging.Handler):
    def handle(self, record):  # without the lock, for which `logging.shutdown` would wait
        time.sleep(0.5)
        print("handled", flush=True)

def work():
    logs.CLOSE_MAX_S = 0
    logging.root.addHandler(Slow())
    with SyncNode(BIND) as node:
        cause_warning(node)
    del node
    gc.collect()

if sys.argv[1] == "main":
    work()
else:
    multiprocessing.get_context("fork").Process(target=work).start()
"""


@pytest.mark.slow
@pytest.mark.parametrize("process", ["main", "worker"])
def test_exit_waits_for_the_last_records(process: str) -> None:
    assert output_of(SLOW_AT_THE_EXIT, process) == ["handled"]


FORK_BESIDE_A_HANDLER = """
import logging, os, threading, time, warnings
from crdtpubsub import SyncNode
from crdtpubsub._runtime.reports import logs
from tests.robustness.logged import BIND, cause_warning

warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
logs.FORK_MAX_S = 60
file_lock, writing, forking = threading.Lock(), threading.Event(), threading.Event()
os.register_at_fork(before=forking.set)

class Write(logging.Handler):
    def emit(self, record):
        with file_lock:
            writing.set()
            forking.wait()
            time.sleep(0.1)

logging.root.addHandler(Write())
with SyncNode(BIND) as node:
    cause_warning(node)
    writing.wait()
    if os.fork() == 0:
        print("locked" if file_lock.locked() else "free", flush=True)
        writing.clear()
        with SyncNode(BIND) as own:
            cause_warning(own)
            print(writing.wait(10), flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.mark.slow
def test_fork_waits_for_a_handler_and_the_child_can_log() -> None:
    assert output_of(FORK_BESIDE_A_HANDLER) == ["free", "True"]


OWN_LOGGER_CLASS = """
import logging, sys

class Logger(logging.Logger):
    def makeRecord(self, *args, **kwargs):
        record = super().makeRecord(*args, **kwargs)
        record.service = "shop"
        return record

logging.setLoggerClass(Logger)
logging.basicConfig(format="%(service)s", stream=sys.stdout)

from crdtpubsub import SyncNode
from tests.robustness.logged import BIND, cause_warning

with SyncNode(BIND) as node:
    cause_warning(node)
"""


@pytest.mark.slow
def test_logger_class_of_the_application_makes_the_records() -> None:
    assert output_of(OWN_LOGGER_CLASS) == ["shop"]
