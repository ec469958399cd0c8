"""`crdtpubsub sub --pattern`, and `crdtpubsub request` when the member fails."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import SyncNode
from tests.cli.helpers import WITHIN_S, run
from tests.support.nodes import wait_until
from tests.support.systems import short_directory

pytestmark = pytest.mark.net


@pytest.fixture
def world() -> Iterator[str]:
    with short_directory() as path:
        yield path


def joining(node: SyncNode) -> tuple[str, ...]:
    return "--seed", node.endpoint, "--bind", "tcp://127.0.0.1:*", "--timeout", str(WITHIN_S)


def test_request_prints_a_failure_and_exits_with_1(world: str) -> None:
    with (
        SyncNode("tcp://127.0.0.1:*", name="one") as node,
        node.subscribe("work", id="ann") as requests,
        ThreadPoolExecutor() as pool,
    ):
        pool.submit(lambda: requests.get(timeout=WITHIN_S).fail("no\x1b[2J\nuser"))
        done = run(world, "request", "work", "who?", *joining(node))
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "crdtpubsub: request: 'ann' on node 'one' failed: 'no\\x1b[2J\\nuser'\n"


def test_sub_prints_the_channels_that_match_a_pattern(world: str) -> None:
    with SyncNode("tcp://127.0.0.1:*") as node, ThreadPoolExecutor() as pool:

        def publish() -> None:
            wait_until(lambda: node.publish("eu.alerts", 1, confirm=WITHIN_S).members)
            node.publish("other", 2, confirm=WITHIN_S)
            node.publish("orders.new", 3, confirm=WITHIN_S)

        publishing = pool.submit(publish)
        patterns = "--pattern", "orders.*", "--pattern", "a.>", "--pattern", "*.alerts"
        done = run(world, "sub", *patterns, "--count", "2", *joining(node))
        publishing.result()
    assert (done.returncode, done.stdout) == (0, "eu.alerts: 1\norders.new: 3\n")
    assert "use --pattern 'a.*'" in done.stderr


def test_sub_suggests_a_pattern_for_a_channel_with_a_wildcard(world: str) -> None:
    done = run(world, "sub", "orders.#", "--timeout", "0.1")
    assert [line for line in done.stderr.splitlines() if "literally" in line] == [
        "crdtpubsub: sub: channel 'orders.#' is matched literally; use --pattern 'orders.*'"
    ]


@pytest.mark.parametrize("other", [("--queue", "workers"), ("--echo",)])
def test_sub_rejects_options_that_a_pattern_cannot_serve(world: str, other: tuple[str]) -> None:
    done = run(world, "sub", "--pattern", "a.*", *other)
    assert done.returncode == 2
    assert other[0] in done.stderr.splitlines()[-1]
