"""Under a trace function, as in a debugger, threads can switch between any two lines."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from crdtpubsub import ClosedError, SyncNode

pytestmark = pytest.mark.net

MESSAGES, READERS = 200, 4


def switch_threads(_frame, _event, _argument):
    time.sleep(0)  # releases the GIL
    return switch_threads


@pytest.mark.parametrize("at_most", [1, 3])
@pytest.mark.parametrize("batched", [False, True], ids=["single", "batched"])
def test_traced_readers_get_each_message_once_and_in_order(at_most: int, batched: bool) -> None:
    def read(_reader: int) -> list[int]:
        items = []
        sys.settrace(switch_threads)
        with suppress(ClosedError):
            for _ in range(MESSAGES):
                items += client.get_many(at_most) if at_most > 1 else [client.get()]
        sys.settrace(None)
        return [item.data for item in items]

    with SyncNode("tcp://127.0.0.1:*") as node, ThreadPoolExecutor(READERS) as pool:
        with node.client() as client:
            client.join("room")
            for number in range(MESSAGES):
                if batched:
                    node.publish("room", number)
                else:
                    node.send(client.address, number)
        results = [*pool.map(read, range(READERS))]
    assert sorted(number for numbers in results for number in numbers) == [*range(MESSAGES)]
    assert all(numbers == sorted(numbers) for numbers in results)
    assert (client.pending, client.pending_bytes) == (0, 0)
