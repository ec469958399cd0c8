"""The transport on real sockets, with a test for each known ZeroMQ pitfall."""

import contextlib
import os
import selectors
import socket
import struct
import subprocess
import threading
import time
from collections import Counter
from pathlib import Path

import pytest
import zmq

from crdtpubsub._transport import (
    FRAME_BYTES_MAX,
    Connected,
    DialRefused,
    Disconnected,
    FrameIn,
    HandshakeFailed,
    Writable,
    ZmqTransport,
    host_checks,
    is_endpoint,
)
from crdtpubsub._transport import link as link_module
from crdtpubsub._transport.options import OUTBOUND_OPTIONS
from crdtpubsub._transport.refusal import RefusalChecks
from crdtpubsub._util import system
from crdtpubsub.errors import BindError, ClosedError, ConfigError, PayloadTooLargeError
from tests.support.forking import python
from tests.support.nodes import WAIT_S, in_a_child
from tests.support.ports import free_port
from tests.transport.helpers import (
    ANY,
    Tap,
    assert_delivers,
    connect,
    endpoint_of,
    fill,
    poll_until,
    port_of,
    quiet,
)

pytestmark = pytest.mark.net


LISTENER = """
import sys
from crdtpubsub._transport import ZmqTransport
transport = ZmqTransport()
print(transport.bind(sys.argv[1]), flush=True)
while True:
    transport.poll(None)
"""


def kill_peer(transport, bind):
    """Connect to a process and kill it. Return its endpoint once that is reported as refused."""
    command = [*python(), "-c", LISTENER, bind]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            there = connect(transport, process.stdout.readline().strip())
        finally:
            process.kill()
        poll_until(transport, Disconnected(there), DialRefused(there))
    return there


def closed_port():
    return f"tcp://127.0.0.1:{free_port()}"


@pytest.fixture
def zeromq_never_redials(monkeypatch):
    never = ((zmq.RECONNECT_IVL, 600_000), (zmq.RECONNECT_IVL_MAX, 600_000))
    monkeypatch.setattr(link_module, "OUTBOUND_OPTIONS", (*OUTBOUND_OPTIONS, *never))


# ---------------------------------------------------------------- the ordinary


def test_a_frame_arrives_in_order_and_whole(make):
    a, b = make(), make()
    there = b.bind(ANY)
    assert is_endpoint(there)
    a.connect(there)
    a.connect(there)  # idempotent
    poll_until(a, Connected(there))
    frames = [b"", b"x" * 100, b"y" * 100_000, b"z" * 1_000_000]
    for frame in frames:
        assert a.try_send(there, frame)
    seen = poll_until(b, *map(FrameIn, frames))
    assert seen == [FrameIn(frame) for frame in frames]
    assert a.stats["frames_out"] == b.stats["frames_in"] == 4
    assert a.stats["bytes_out"] == b.stats["bytes_in"] == 1_100_100


@pytest.mark.usefixtures("zeromq_never_redials")
def test_late_listener_is_found_before_zeromq_dials_again(make, monkeypatch):
    monkeypatch.setattr(link_module, "EAGER_S", WAIT_S)
    monkeypatch.setattr(link_module, "LATE_S", WAIT_S)
    a, b = make(), make()
    there = closed_port()
    a.connect(there)
    poll_until(a, DialRefused(there))
    b.bind(there)
    poll_until(a, Connected(there))


def test_poll_returns_a_flood_in_batches(make):
    a, b = make(), make()
    there = connect(a, b.bind(ANY))
    sent, got, largest = 0, 0, 0
    deadline_s = time.monotonic() + WAIT_S
    while got < 5000 and time.monotonic() < deadline_s:
        while sent < 5000 and a.try_send(there, b"%d" % sent):
            sent += 1
        a.poll(0)
        happened = b.poll(0.01)
        largest = max(largest, len(happened))
        for frame in happened:
            assert frame == FrameIn(b"%d" % got)
            got += 1
    assert got == 5000
    assert largest <= 256


def test_wakes_coalesce_and_none_is_lost(make):
    a = make()
    box = []

    def work():
        for number in range(20_000):
            box.append(number)
            a.wake()

    workers = [threading.Thread(target=work) for _ in range(2)]
    for worker in workers:
        worker.start()
    taken, polls = 0, 0
    while taken < 40_000:
        a.poll(None)  # hangs if a wake is lost
        polls += 1
        while box:
            box.pop()
            taken += 1
    for worker in workers:
        worker.join()
    assert polls <= 40_001


def test_no_send_before_the_handshake_then_writable(make):
    a, b = make(), make()
    there = b.bind(ANY)
    assert not a.try_send(there, b"not even dialled")
    a.connect(there)
    assert not a.try_send(there, b"too early")
    seen = poll_until(a, Connected(there), Writable(there))
    assert seen == [Connected(there), Writable(there)]
    assert_delivers(a, b, there, b"now")
    assert quiet(a, 0.1) == []


def test_redial_reports_the_end_of_the_old_link(make):
    a, b = make(), make()
    there = b.bind(ANY)
    a.redial(there)
    assert quiet(a, 0.1) == []
    a.connect(there)
    a.redial(there)
    poll_until(a, Connected(there))
    a.redial(there)
    assert not a.try_send(there, b"dialling")
    seen = poll_until(a, Disconnected(there), Connected(there), Writable(there))
    assert len(seen) == 3


def test_ipc(make, tmp_path):
    a, b, thief = make(), make(), make()
    there = f"ipc://{tmp_path}/node"
    assert b.bind(there) == there
    with pytest.raises(BindError):  # ZeroMQ would let the thief have it, and tell nobody
        thief.bind(there)
    connect(a, there)
    assert_delivers(a, b, there, b"hello")
    b.close()
    poll_until(a, Disconnected(there), DialRefused(there))
    assert thief.bind(there) == there
    poll_until(a, Connected(there))
    thief.close()
    assert list(tmp_path.iterdir()) == []


# ---------------------------------------------------------------- links that break


def test_bind_to_a_used_ipc_path_changes_nothing_there(make, tmp_path):
    """ZeroMQ alone deletes the file, or the socket of a program that still listens."""
    notes = tmp_path / "notes.txt"
    notes.write_text("precious")
    with pytest.raises(BindError, match="not a socket"):
        make().bind(f"ipc://{notes}")
    assert notes.read_text() == "precious"

    path = tmp_path / "others.sock"
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(path))
        other.listen()
        with pytest.raises(BindError, match="another program"):
            make().bind(f"ipc://{path}")
        assert path.is_socket()
    make().bind(f"ipc://{path}")  # it is dead, and left that behind


def test_lock_of_an_ipc_path_follows_no_link_and_changes_no_file(make, tmp_path):
    """In /tmp other users may have created any file."""
    path, lock, far = (tmp_path / name for name in ("node.sock", "node.sock.lock", "far"))
    lock.symlink_to(far)
    with pytest.raises(BindError):
        make().bind(f"ipc://{path}")
    assert not far.exists()

    lock.unlink()
    lock.write_text("precious")
    make().bind(f"ipc://{path}")
    assert lock.read_text() == "precious"


@pytest.mark.usefixtures("zeromq_never_redials")
def test_killed_peer_is_refused_once_and_without_waiting_for_a_redial(make):
    kill_peer(a := make(), ANY)
    assert quiet(a, 0.5) == []


def test_cut_link_to_a_living_peer_is_not_refused_and_disturbs_no_other(link, make):
    other, b, there = link
    with Tap(there) as tap:
        via = connect(a := make(), tap.endpoint)
        tap.cut()
        assert DialRefused(via) not in poll_until(a, Disconnected(via), Connected(via))
        assert_delivers(other, b, there)
        assert quiet(other, 0.1) == []


def test_check_that_is_reset_at_once_reports_a_refusal():
    """A peer that dies while it is being asked: `getpeername` fails on what `connect` made."""
    seen = []
    with selectors.DefaultSelector() as selector:
        checks = RefusalChecks(selector, Counter())
        with socket.create_server(("127.0.0.1", 0)) as listener:
            there = endpoint_of(listener)
            checks.start(there, (socket.AF_INET, listener.getsockname()), seen)
            with listener.accept()[0] as reset:
                reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        while not seen:
            for key, _ in selector.select():
                key.data(seen)
    assert seen == [DialRefused(there)]


def test_death_is_reported_although_the_first_check_gets_no_reset(make):
    a, b = make(), make()
    there = connect(a, b.bind(closed_port()))
    b.close()
    with socket.create_server(("127.0.0.1", port_of(there))) as dying:
        poll_until(a, Disconnected(there))
        silent, _address = dying.accept()
    with silent:
        poll_until(a, DialRefused(there))


# ---------------------------------------------------------------- bounds


def test_peer_that_never_reads_costs_bounded_memory(make):
    a, lazy, busy = make(), make(), make()
    there, elsewhere = connect(a, lazy.bind(ANY)), connect(a, busy.bind(ANY))
    before = _rss_bytes()
    frame = bytes(64 * 1024)
    taken = fill(a, there, frame)
    grown = _rss_bytes() - before
    # 128 at the sender, 256 at the receiver, and what the kernel holds in between.
    assert 384 <= taken < 384 + 256
    assert grown < 64 * 2**20
    assert_delivers(a, busy, elsewhere, b"fine")

    got = 0
    deadline_s = time.monotonic() + WAIT_S
    happened = []
    while (got < taken or Writable(there) not in happened) and time.monotonic() < deadline_s:
        got += len(lazy.poll(0.01))
        happened += a.poll(0)
    assert got == taken
    assert happened.count(Writable(there)) == 1
    assert_delivers(a, lazy, there, b"room again")


def _rss_bytes():
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def test_a_frame_that_is_too_long_is_not_sent(make):
    a, b = make(), make()
    there = connect(a, b.bind(ANY))
    with pytest.raises(PayloadTooLargeError):
        a.try_send(there, bytes(FRAME_BYTES_MAX + 1))
    assert a.stats["oversized"] == 1
    largest = bytes(FRAME_BYTES_MAX)
    assert_delivers(a, b, there, largest)


@pytest.fixture
def dealer():
    """A plain DEALER socket, which speaks ZMTP but not this library's protocol."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 0
        yield dealer


def test_oversized_message_is_rejected(link, dealer):
    a, b, there = link
    dealer.connect(there)
    dealer.send(bytes(FRAME_BYTES_MAX + 1))
    assert quiet(b, 0.5) == []
    assert_delivers(a, b, there)


def test_parts_of_a_multipart_message_are_separate_frames(make, dealer):
    b = make()
    dealer.connect(b.bind(ANY))
    for parts in ([b"before"], [b"two", b"parts"], [b"after"]):
        dealer.send_multipart(parts)
    assert poll_until(b, FrameIn(b"after")) == [*map(FrameIn, b"before two parts after".split())]


def test_replies_of_a_hostile_listener_are_not_buffered(make, dealer):
    """We never read an outbound socket: it may hold one small message and no more."""
    a = make()
    there = connect(a, f"tcp://127.0.0.1:{dealer.bind_to_random_port('tcp://127.0.0.1')}")
    before = _rss_bytes()
    dealer.sndtimeo = 100
    with contextlib.suppress(zmq.Again):
        for _ in range(100_000):
            dealer.send(bytes(4096))
    assert _rss_bytes() - before < 32 * 2**20
    assert a.try_send(there, b"still writing")
    assert dealer.recv() == b"still writing"


# ---------------------------------------------------------------- strangers and nonsense


def test_half_open_connections_do_not_block_peers(make):
    a, b = make(), make()
    there = b.bind(ANY)
    idle = [socket.create_connection(("127.0.0.1", port_of(there))) for _ in range(200)]
    connect(a, there)
    for stranger in idle:
        stranger.close()


def test_web_server_is_no_peer_and_a_node_that_replaces_it_is_connected(make):
    """ZeroMQ never redials an endpoint that has answered in another protocol."""
    a, b = make(), make()
    with socket.create_server(("127.0.0.1", 0)) as web:
        there = endpoint_of(web)
        a.connect(there)
        client, _address = web.accept()
        with client:
            client.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n" * 10)
            no_node = HandshakeFailed(there, "the program that listens there is not a node")
            assert set(poll_until(a, no_node)) == {no_node}
    b.bind(there)
    poll_until(a, Connected(there))


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
"""The ZMTP 3.1 greeting for the NULL mechanism."""

BUSY_DIALLER = """
import ctypes, sys
from crdtpubsub._transport import Connected, ZmqTransport
transport = ZmqTransport()
there = transport.bind("tcp://127.0.0.1:*")
transport.connect(sys.argv[1])
ctypes.PyDLL(None).read(0, ctypes.create_string_buffer(1), 1)  # keeps the GIL meanwhile
transport.connect(there)
while Connected(there) not in transport.poll(1.0): pass
transport.close()
"""


@pytest.mark.slow
def test_peer_that_disconnects_in_the_handshake_harms_no_process():
    """libzmq aborts if an answer for the broken handshake arrives while it begins the next one."""
    with socket.create_server(("127.0.0.1", 0)) as dying:
        there = endpoint_of(dying)
        command = [*python(), "-c", BUSY_DIALLER, there]
        with subprocess.Popen(command, stdin=subprocess.PIPE) as dialler:
            for _ in range(5):
                begun, _address = dying.accept()
                with begun, begun.makefile("rb") as said:
                    begun.sendall(GREETING)
                    assert len(said.read(len(GREETING))) == len(GREETING)
            silent, _address = dying.accept()
            with silent:
                dialler.communicate(b"!", timeout=WAIT_S)
    assert dialler.returncode == 0


def test_bind_error_names_its_cause(make):
    for endpoint, cause in {
        make().bind(ANY): "in use$",
        "tcp://127.0.0.1:99999": "up to 65535",
        f"ipc:///tmp/{'x' * 107}": "up to 107 bytes",
    }.items():
        with pytest.raises(BindError, match=cause):
            make().bind(endpoint)


def test_interface_and_localhost_are_advertised_by_their_ipv4_address(make):
    """Most containers have no IPv6 address."""
    assert make().bind("tcp://lo:*").startswith("tcp://127.0.0.1:")
    assert "::ffff:" not in make().bind("tcp://localhost:*")


def test_an_endpoint_is_bound_in_the_development_mode_of_python():
    """pyzmq before 27.0.2 fails to bind there."""
    code = "from crdtpubsub import SyncNode\nwith SyncNode('tcp://127.0.0.1:*'): pass"
    subprocess.run([*python("-X", "dev"), "-c", code], check=True, timeout=60)


def test_only_valid_endpoints_can_be_dialled(make):
    valid = "tcp://[::1]:7000", "tcp://localhost:1", "tcp://web-0.svc.:1", "tcp://a_b:1", "ipc://@a"
    assert all(map(is_endpoint, valid))
    transport = make()
    for endpoint in (
        "", "nonsense", "inproc://x", "udp://h:1", "ipc://", "ipc://" + "x" * 200,
        "tcp://", "tcp://h", "tcp://h:0", "tcp://h:65536", "tcp://127.0.0.1:*", "tcp://h:\u0661",
        "tcp://a;b:1", "tcp://web-0..svc:1", "tcp://.svc:1", f"tcp://{'x' * 64}.svc:1",
        "tcp://h:1\0", "tcp://h:1\n", "tcp://\ud800:1",
    ):  # fmt: skip
        assert not is_endpoint(endpoint), endpoint
        with pytest.raises(ConfigError):
            transport.connect(endpoint)


def test_ipv6(make):
    a, b = make(), make()
    try:
        there = b.bind("tcp://[::1]:*")
    except BindError:
        pytest.skip("no IPv6 here")
    connect(a, there)
    b.close()
    poll_until(a, Disconnected(there), DialRefused(there))


def test_too_many_links_are_refused_by_name(make):
    a = make()
    a.links_max = 1
    a.connect(first := closed_port())
    a.connect(first)
    with pytest.raises(ConfigError, match="ulimit"):
        a.connect(closed_port())


# ---------------------------------------------------------------- the end


def _fds():
    found = set()
    for fd in list(Path("/proc/self/fd").iterdir()):
        with contextlib.suppress(FileNotFoundError):  # the one that listed the directory
            found.add((fd.name, str(fd.readlink())))
    return found


def test_close_releases_everything_and_does_not_hang():
    """With ZeroMQ's default, one undeliverable frame would block it for ever."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as black_hole,
        socket.create_connection(black_hole.getsockname()),  # the kernel drops further ones
    ):
        before = _fds()
        a, b, lazy = ZmqTransport(), ZmqTransport(), ZmqTransport()
        there = connect(a, b.bind(ANY))
        fill(a, connect(a, lazy.bind(ANY)), bytes(64 * 1024))
        a.connect(closed_port())
        a.connect(endpoint_of(black_hole))
        b.close()
        poll_until(a, Disconnected(there))  # with a refusal check under way
        a.close()
        a.close()
        lazy.close()
        assert _fds() <= before
    assert [t.name for t in threading.enumerate() if "zap" in t.name] == []


def test_lingering_for_a_peer_that_never_reads_ends(link):
    a, _, there = link
    fill(a, there, bytes(64 * 1024))
    a.close(linger_s=0.3)


def calls_of(transport, there):
    return [
        lambda: transport.bind(ANY),
        lambda: transport.connect(there),
        lambda: transport.redial(there),
        lambda: transport.try_send(there, b"lost"),
        lambda: transport.poll(0),
    ]


def test_calls_on_a_closed_transport_raise(link):
    a, _, there = link
    a.close()
    a.wake()
    a.disconnect(there)
    for call in calls_of(a, there):
        with pytest.raises(ClosedError):
            call()


def test_transport_raises_in_a_forked_child_and_works_on_in_the_parent(link):
    a, b, there = link
    calls = [*calls_of(a, there), lambda: a.disconnect(there), a.wake, a.close, b.close]
    assert in_a_child(calls) == 6 * ["ForkedError"] + 3 * ["None"]
    assert_delivers(a, b, there)


# ---------------------------------------------------------------- host checks


@pytest.mark.parametrize("scheme", ["tcp", "ipc"] if system.HAS_IPC else ["tcp"])
def test_long_pause_takes_one_place_in_the_backlog(scheme, tmp_path, monkeypatch):
    """Host checks keep one connection to a paused peer, and release it."""
    now = [0.0]
    monkeypatch.setattr(host_checks, "monotonic", lambda: now[0])
    monkeypatch.chdir(tmp_path)
    with (
        selectors.DefaultSelector() as selector,
        contextlib.closing(host_checks.HostChecks(selector)) as checks,
        socket.socket(socket.AF_INET if scheme == "tcp" else socket.AF_UNIX) as server,
    ):
        server.bind(("127.0.0.1", 0) if scheme == "tcp" else "peer")
        server.listen()
        at = f"tcp://127.0.0.1:{server.getsockname()[1]}" if scheme == "tcp" else "ipc://peer"
        for _ in range(60):
            checks.update({"peer": at})
            while len(checks.listening()) != 1:
                ready = selector.select(10)
                assert ready
                for key, _ in ready:
                    key.data([])
            now[0] += host_checks.RETRY_S
        checks.update({})
        with server.accept()[0] as connection:
            assert connection.recv(1) == b""
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
