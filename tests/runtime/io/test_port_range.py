"""Which ports of its range a starting node dials."""

import socket

import pytest

from crdtpubsub._runtime.io.port_range import FREE_RUN_MAX, siblings
from tests.support.ports import free_port


@pytest.mark.net
@pytest.mark.usefixtures("private_network")
def test_only_the_first_worker_searches_a_range_without_an_end() -> None:
    first = free_port(count=FREE_RUN_MAX + 5)
    near, far = first + 2, first + 3 + FREE_RUN_MAX
    with socket.create_server(("127.0.0.1", near)), socket.create_server(("127.0.0.1", far)):
        found = (f"tcp://127.0.0.1:{near}",)
        assert siblings(range(first, 65536), f"tcp://127.0.0.1:{first}") == found
        assert siblings(range(first, 65536), f"tcp://127.0.0.1:{first + 1}") == ()
        assert siblings(range(first, first + 4), f"tcp://127.0.0.1:{first + 1}") == found
