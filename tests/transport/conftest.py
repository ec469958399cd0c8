"""Fixtures of the transport tests."""

from contextlib import ExitStack, closing

import pytest

from crdtpubsub._transport import ZmqTransport
from tests.transport.helpers import ANY, connect, security_of


@pytest.fixture
def make():
    """Create transports with these secrets, which are closed at the end."""
    with ExitStack() as stack:

        def make(*secrets, security=None):
            transport = ZmqTransport(security=security or security_of(*secrets))
            return stack.enter_context(closing(transport))

        yield make


@pytest.fixture
def link(make):
    """Return a transport, another one that it has dialled, and the endpoint of that one."""
    a, b = make(), make()
    return a, b, connect(a, b.bind(ANY))
