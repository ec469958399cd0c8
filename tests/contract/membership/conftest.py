import socket

import pytest

from tests.support.membership_faults import WatchClock


@pytest.fixture
def silent_seed():
    """An endpoint that accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def clock(monkeypatch):
    return WatchClock(monkeypatch)
