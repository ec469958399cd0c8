"""Fixtures of the transport tests."""

from collections.abc import Callable, Iterator

import pytest
import zmq

from crdtpubsub._transport import ZmqTransport
from crdtpubsub._transport.options import INBOUND_OPTIONS


@pytest.fixture
def make() -> Iterator[Callable[[], ZmqTransport]]:
    """Create transports that are closed at the end."""
    made: list[ZmqTransport] = []

    def one() -> ZmqTransport:
        made.append(ZmqTransport())
        return made[-1]

    yield one
    for transport in made:
        transport.close()


@pytest.fixture
def no_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep ZeroMQ from closing a connection only because its handshake takes long."""
    options = (*INBOUND_OPTIONS, (zmq.HANDSHAKE_IVL, 600_000))
    monkeypatch.setattr("crdtpubsub._transport.zmq.INBOUND_OPTIONS", options)
