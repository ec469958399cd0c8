"""Sharded scopes between real processes: the cost of remote members, and killed nodes."""

import gc
import json
import subprocess
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from crdtpubsub import Change, Snapshot, SyncNode
from tests.support.forking import python

pytestmark = [pytest.mark.net, pytest.mark.timeout(120), pytest.mark.slow]

CHANNELS: Final = 10
CLIENTS: Final = 10_000

MANY: Final = """
import json, sys
from crdtpubsub import SyncNode

endpoint, channels, clients = json.loads(sys.argv[1])
with SyncNode(seeds=[endpoint], name="many") as node:
    chat = node.scope("chat", sharded=True)
    node.met(1, timeout=30)
    there = [chat.client(f"client {n}", max_pending=0) for n in range(clients)]
    chat.join_many((f"room {n}", client) for n in range(channels) for client in there)
    chat.synced(timeout=30)
    print("joined", flush=True)
    sys.stdin.readline()
"""


@contextmanager
def crowd(endpoint: str, channels: int, clients: int) -> Iterator[subprocess.Popen[str]]:
    """Start a process with `clients` clients in each of `channels` channels."""
    process = subprocess.Popen(
        [*python(), "-c", MANY, json.dumps([endpoint, channels, clients])],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "joined\n"
        yield process
    finally:
        process.kill()
        process.communicate()


def test_remote_members_of_a_sharded_scope_use_little_memory() -> None:
    with SyncNode("tcp://127.0.0.1:*") as node:
        chat = node.scope("chat", sharded=True)
        gc.collect()
        tracemalloc.start()
        try:
            before, _ = tracemalloc.get_traced_memory()
            with crowd(node.endpoint, CHANNELS, CLIENTS):
                gc.collect()
                grown_bytes = tracemalloc.get_traced_memory()[0] - before
                assert grown_bytes < 1_000_000
                assert chat.publish("room 0", "hi").members == 1  # at least
        finally:
            tracemalloc.stop()


def test_killed_node_is_gone_from_a_followed_channel() -> None:
    with SyncNode("tcp://127.0.0.1:*") as node:
        chat = node.scope("chat", sharded=True)
        changes: Any = chat.watch("room 0")
        assert next(changes) == Snapshot(())
        with crowd(node.endpoint, 1, 100) as process:
            joined: set[str] = set()
            while len(joined) < 100:
                joined |= {member.id for member in next(changes).joined}
            process.kill()
            change = next(changes)
            assert isinstance(change, Change)
            assert {member.id for member in change.left} == joined
            assert chat.count("room 0") == 0
            assert chat.publish("room 0", "nobody", confirm=5).members == 0
