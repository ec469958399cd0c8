"""A process that evaluates expressions, and the ways in which nodes find it."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Self

import pytest

from tests.support.brokers import KINDS, Broker
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT, suspend
from tests.support.processes.workers import Worker

NETWORKS: Final = ("local", "seeds", *KINDS)

PROGRAM: Final = """
import json, sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
import crdtpubsub
from crdtpubsub import *

def start(config={}, **options):
    global node
    new = SyncNode(name=name, config=Config(**config), wait_for_peers=False, **options)
    node = started.enter_context(new)

def stop():
    started.close()

def join(channel, **options):
    clients[channel] = node.client(f"{name}-{channel}", max_pending=100)
    clients[channel].join(channel, **options)

def get(channel):
    return clients[channel].get(timeout=30)

def work(scope, **options):
    global worker
    worker = scope.client(**options)
    worker.join("room", wait="all", timeout=30)
    worker.join("jobs", queue="workers", wait="all", timeout=30)

def read(count):
    received = []
    for _ in range(count):
        try:
            message = worker.get(timeout=10)
        except TimeoutError as error:
            raise TimeoutError(f"{error}, after {received}") from None
        if message.wants_reply:
            message.reply(name)
        received.append(message.data)
    return received

_, name, _ = json.loads(sys.argv[1])
clients, pool = {}, ThreadPoolExecutor()
with ExitStack() as started:
    print(json.dumps(crdtpubsub.__file__), flush=True)
    for line in sys.stdin:
        try:
            result = eval(*json.loads(line))
        except (CrdtPubSubError, TimeoutError) as error:
            public = [x.__name__ for x in type(error).__mro__ if x.__name__[0] != "_"]
            result = f"{public[0]}: {error}"
        print(json.dumps(result), flush=True)
"""


class Remote(Worker):
    """`ask` evaluates an expression in `PROGRAM`. It returns the value, or the text of an error."""

    def __init__(self, name: str, package: Path = ROOT) -> None:
        super().__init__(package, 0, name, [], PROGRAM)
        self._package = package

    def __enter__(self) -> Self:
        try:
            assert self.answer() == str(self._package / "crdtpubsub" / "__init__.py")
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if (code := self._process.poll()) is not None:
            print(f"{self.name} had ended with exit code {code}")  # shown if the test fails
        self.kill()

    def run(self, expression: str) -> None:
        """Evaluate an expression that has no value."""
        result = self.ask(expression)
        assert result is None, result

    def start(self, **options: object) -> None:
        self.run(f"start(**{options})")

    def read(self, count: int) -> list[object]:
        """Return the next messages of the client of `work`, and answer the requests among them."""
        result = self.ask(f"read({count})")
        assert isinstance(result, list), result
        return result

    @contextmanager
    def paused(self) -> Iterator[None]:
        suspend(self._process.pid)
        try:
            yield
        finally:
            self.signal(signal.SIGCONT)


@contextmanager
def network(kind: str) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yield the options of the first node and of the others, for one of `NETWORKS`."""
    if kind in KINDS:
        with Broker(kind) as broker:
            yield {"broker": broker.url}, {"broker": broker.url}
    elif kind == "seeds":
        seed = f"tcp://127.0.0.1:{free_port()}"
        yield {"bind": seed, "seeds": [seed]}, {"bind": "tcp://127.0.0.1:*", "seeds": [seed]}
    else:
        assert kind == "local"
        yield {}, {}


def networks(*daily: str) -> pytest.MarkDecorator:
    """Run a test with each `kind` of network: these daily, and the others only nightly."""
    kinds = [pytest.param(x, marks=() if x in daily else pytest.mark.nightly) for x in NETWORKS]
    return pytest.mark.parametrize("kind", kinds)
