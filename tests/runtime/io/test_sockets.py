"""The sockets of a node: without free file descriptors, and in a range of ports."""

import contextlib
import resource
import socket
import time
from pathlib import Path

import pytest

from crdtpubsub._protocol.engine.effects import Connect, Redial
from crdtpubsub._runtime.io.addresses import cover_first_port
from crdtpubsub._runtime.io.port_range import FREE_RUN_MAX, siblings
from crdtpubsub._transport import Connected, FrameIn, ZmqTransport, accept, options
from crdtpubsub._transport.discovery.local import LocalEntry
from tests.support.ports import free_port
from tests.support.staged_nodes import open_without_thread
from tests.support.waiting import wait_until
from tests.transport.helpers import poll_until

pytestmark = pytest.mark.net


@pytest.mark.parametrize("endpoint", ["tcp://127.0.0.1:*", "tcp://localhost:*", "ipc://{}/sock"])
def test_transport_without_free_files_keeps_its_links(endpoint, tmp_path, monkeypatch):
    a, b, late = ZmqTransport(), ZmqTransport(), ZmqTransport()
    try:
        there = a.bind(endpoint.format(tmp_path))
        b.connect(there)
        poll_until(b, Connected(there))
        with monkeypatch.context() as poor:
            poor.setattr(accept, "free_files", lambda _most: [9])
            while not a.stats["files_short"]:
                a.poll(1.0)
            if there.startswith("ipc://"):
                wait_until((tmp_path / "sock").is_symlink)
            late.connect(there)
            assert late.poll(0.5) == late.poll(0.5) == []  # no refusal is reported either
            assert b.try_send(there, b"still linked")
            poll_until(a, FrameIn(b"still linked"))
            assert not a.renew(there)
        while a.lacks_descriptors or (tmp_path / "sock").is_symlink():
            a.poll(0.1)
        poll_until(late, Connected(there))
    finally:
        for transport in (late, b, a):
            transport.close()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("deleted", [["sock"], ["sock.kept"], ["sock", "sock.kept", "sock.lock"]])
def test_socket_that_is_deleted_while_paused_is_restored(deleted, tmp_path, monkeypatch):
    path = tmp_path / "sock"
    with contextlib.closing(ZmqTransport()) as a, contextlib.closing(ZmqTransport()) as late:
        there = a.bind(f"ipc://{path}")
        with monkeypatch.context() as poor:
            poor.setattr(accept, "free_files", lambda _most: [9])
            while not path.is_symlink():
                a.poll(0.1)
            assert path.lstat().st_atime > time.time()  # so that a dial writes nothing
            for name in deleted:
                (tmp_path / name).unlink()
        while not path.is_socket():
            a.poll(0.1)
            a.renew(there)
            a.listen_again()
        late.connect(there)
        poll_until(late, Connected(there))


def test_process_killed_without_free_files_leaves_nothing_behind():
    """Its socket has another name at that time."""
    held = LocalEntry("default")
    held.prepare()
    path = Path(held.endpoint.removeprefix("ipc://"))
    for name in (path, f"{path}.kept"):
        with socket.socket(socket.AF_UNIX) as dead:
            dead.bind(str(name))
    Path(f"{path}.lock").write_text("held\n")
    other = LocalEntry("default")
    assert other.others() == ()
    assert list(path.parent.iterdir()) == []


def test_limit_of_open_files_is_raised_to_a_useful_value(monkeypatch):
    """Children inherit the limit, and some programs close every possible file one by one."""
    before, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    monkeypatch.setattr(options, "FDS_WANTED", 2048)
    try:
        for soft, raised in ((1024, 2048), (3072, 3072)):
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            assert options.raise_fd_limit() == raised
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == (raised, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (before, hard))


@pytest.mark.parametrize("name", ["{}/node.sock", "@{}"])
def test_surplus_connection_to_an_ipc_endpoint_is_closed(name, tmp_path, monkeypatch):
    """Also where the name is abstract, which the kernel returns as bytes."""
    name = name.format(tmp_path)
    monkeypatch.setattr("crdtpubsub._transport.zmq.FDS_STRANGERS", -(10**9))
    with contextlib.closing(ZmqTransport()) as transport, socket.socket(socket.AF_UNIX) as stranger:
        transport.bind(f"ipc://{name}")
        stranger.connect(name.replace("@", "\0"))
        while not transport.stats["connections_shut"]:
            transport.poll(0.1)


def test_endpoint_refused_for_lack_of_files_is_dialled_later(monkeypatch):
    """A peer that is well would otherwise stay down for good."""
    runtime, loop = open_without_thread("tcp://127.0.0.1:*")
    transport, there = runtime.core.transport, runtime.endpoint
    try:
        with monkeypatch.context() as poor:
            poor.setattr(transport, "links_max", 0)
            loop.dialer.perform(Connect(there))
        loop.dialer.perform(Redial(there))
        poll_until(transport, Connected(there))
    finally:
        transport.close()


# ---------------------------------------------------------------- ranges of ports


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
