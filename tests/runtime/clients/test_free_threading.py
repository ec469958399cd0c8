"""Many threads publish to one client, and many read it. Without the GIL they run in parallel."""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from crdtpubsub import ClosedError, Exit, SyncClient, SyncNode
from tests.support.nodes import WAIT_S

pytestmark = [pytest.mark.net, pytest.mark.nightly]

PUBLISHERS, READERS, MESSAGES_EACH = 4, 4, 4_000
EXIT_EVERY = 500
TOTAL = PUBLISHERS * MESSAGES_EACH


@pytest.fixture(autouse=True)
def frequent_thread_switches() -> Iterator[None]:
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(interval_s)


def publish(node: SyncNode, client: SyncClient, publisher: int) -> None:
    """Publish numbered messages, and now and then cause an `Exit`."""
    for number in range(MESSAGES_EACH):
        node.publish("room", [publisher, number, bytes(number % 7)])
        if number % EXIT_EVERY == 0:
            client.join(f"{publisher}-{number}")
            client.node.del_channel(f"{publisher}-{number}")


def read(client: SyncClient, at_most: int) -> list[Any]:
    items: list[Any] = []
    with suppress(ClosedError):
        while True:
            items += client.get_many(at_most) if at_most > 1 else [client.get()]
            assert client.pending >= 0
    return items


@pytest.mark.parametrize("remote", [False, True], ids=["local", "remote"])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_pending": 100},
        {"max_pending_bytes": 1000, "overflow": "drop_newest"},
        {"max_pending": 100, "on_gap": lambda: None},
        {"max_pending": 100, "overflow": "drop_newest", "on_gap": lambda: None},
        {"max_pending": 100, "max_age_s": 0.001},
    ],
    ids=["roomy", "oldest", "newest", "oldest-gaps", "newest-gaps", "expiring"],
)
def test_each_message_is_read_once_in_order_or_counted(
    options: dict[str, Any], remote: bool
) -> None:
    with (
        ThreadPoolExecutor(PUBLISHERS + READERS) as pool,
        SyncNode("tcp://127.0.0.1:*") as node,
        SyncNode("tcp://127.0.0.1:*", seeds=[node.endpoint]) as other,
    ):
        sender, client = other if remote else node, node.client(**options)
        client.join("room")
        sender.wait_for("room", 1, timeout=WAIT_S)
        readers = [pool.submit(read, client, at_most) for at_most in (1, 1, 7, 1024)]
        for job in [pool.submit(publish, sender, client, each) for each in range(PUBLISHERS)]:
            job.result()
        sender.flush(timeout=WAIT_S)
        client.close()
        results = [reader.result(WAIT_S) for reader in readers]
        counters = node.stats().counters

    exits = [item.channel for items in results for item in items if isinstance(item, Exit)]
    assert len(exits) == len(set(exits)) == TOTAL // EXIT_EVERY
    numbers = [[tuple(x.data[:2]) for x in items if not isinstance(x, Exit)] for items in results]
    for of_reader in numbers:
        for publisher in range(PUBLISHERS):
            own = [number for source, number in of_reader if source == publisher]
            assert own == sorted(own)
    received = [pair for of_reader in numbers for pair in of_reader]
    assert len(received) == len(set(received))
    assert len(received) + client.dropped == TOTAL
    assert options or len(received) == TOTAL
    if "max_age_s" not in options:  # only the client counts what expires after its `close`
        assert counters["mailbox_dropped"] == client.dropped
    assert (client.pending, client.pending_bytes, counters["mailbox_bytes"]) == (0, 0, 0)


def test_no_waiting_reader_misses_its_wake_up() -> None:
    """Each reader takes one message of a batch, while the others split that batch."""
    with ThreadPoolExecutor(READERS) as pool, SyncNode() as node:
        client = node.client()
        client.join("room")
        for _ in range(2_000):
            readers = [pool.submit(client.get) for _ in range(READERS)]
            for number in range(READERS):
                node.publish("room", number)
            assert sorted(reader.result(WAIT_S).data for reader in readers) == [*range(READERS)]
