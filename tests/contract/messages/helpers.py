"""What the tests of messages share."""

import logging
import socket
from contextlib import contextmanager

from tests.support.nodes import message
from tests.support.processes.remote import Remote, network

ANY_PORT = "tcp://127.0.0.1:*"


async def read(reader, count):
    """Return the data of the next messages."""
    return [(await message(reader)).data for _ in range(count)]


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@contextmanager
def silent_seed():
    """Yield an endpoint that accepts connections and never answers, like a paused process."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"tcp://127.0.0.1:{server.getsockname()[1]}"


@contextmanager
def running_worker(kind):
    """Yield a process in `room` and in the queue group of `jobs`, and the options of its peers."""
    with network(kind) as (first, others), Remote("worker") as worker:
        worker.start(**first)
        worker.run("work(node)")
        yield worker, others
