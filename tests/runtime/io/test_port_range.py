"""Which ports of its range a node dials, and when it also listens on the first one."""

import contextlib
import socket

import pytest

from crdtpubsub._runtime.io.addresses import cover_first_port
from crdtpubsub._runtime.io.port_range import FREE_RUN_MAX, siblings
from crdtpubsub._transport.zmq import ZmqTransport
from tests.support.ports import free_port

pytestmark = pytest.mark.net


@pytest.mark.usefixtures("private_network")
def test_only_the_first_worker_searches_a_range_without_an_end():
    first = free_port(count=FREE_RUN_MAX + 5)
    near, far = first + 2, first + 3 + FREE_RUN_MAX
    with socket.create_server(("127.0.0.1", near)), socket.create_server(("127.0.0.1", far)):
        found = (f"tcp://127.0.0.1:{near}",)
        assert siblings(range(first, 65536), f"tcp://127.0.0.1:{first}") == found
        assert siblings(range(first, 65536), f"tcp://127.0.0.1:{first + 1}") == ()
        assert siblings(range(first, first + 4), f"tcp://127.0.0.1:{first + 1}") == found


@pytest.mark.parametrize(("ports", "covered"), [(2, False), (4, False), (5, True)])
def test_first_port_is_left_to_new_workers_of_a_narrow_range(ports, covered):
    first = free_port()
    own, peer = (f"tcp://127.0.0.1:{first + n}" for n in (1, 2))
    with contextlib.closing(ZmqTransport()) as transport, socket.socket() as visitor:
        cover_first_port(
            transport, range(first, first + ports), bound=own, advertised=own, peers=[peer]
        )
        assert (visitor.connect_ex(("127.0.0.1", first)) == 0) == covered
