"""The transport on real sockets, with a test for each known ZeroMQ pitfall."""

import contextlib
import os
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest
import zmq

from crdtpubsub._transport import (
    FRAME_BYTES_MAX,
    Connected,
    DialRefused,
    Disconnected,
    FrameIn,
    HandshakeFailed,
    TransportEvent,
    Writable,
    ZmqTransport,
    is_endpoint,
    link,
)
from crdtpubsub._transport.options import OUTBOUND_OPTIONS
from crdtpubsub.errors import BindError, ClosedError, ConfigError, ForkedError, PayloadTooLargeError
from tests.conftest import scaled
from tests.support.nodes import WAIT_S, wait_until
from tests.support.ports import free_port
from tests.support.processes.cluster import assert_fast
from tests.transport.helpers import ANY, STRANGE, Make, fill, poll_until, port_of, pump, quiet

pytestmark = pytest.mark.net


def peer_process(code: str) -> tuple[subprocess.Popen[str], str]:
    """Run `code` in another process; it prints its endpoint first."""
    process = subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, env=os.environ
    )
    assert process.stdout is not None
    return process, process.stdout.readline().strip()


LISTENER = """
from crdtpubsub._transport import ZmqTransport
t = ZmqTransport()
print(t.bind({endpoint!r}), flush=True)
while True:
    t.poll(None)
"""


# ---------------------------------------------------------------- the ordinary


def test_a_frame_arrives_in_order_and_whole(make: Make) -> None:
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


def test_late_listener_is_found_before_zeromq_dials_again(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    never = ((zmq.RECONNECT_IVL, 600_000), (zmq.RECONNECT_IVL_MAX, 600_000))
    monkeypatch.setattr(link, "OUTBOUND_OPTIONS", (*OUTBOUND_OPTIONS, *never))
    monkeypatch.setattr(link, "EAGER_S", WAIT_S)
    monkeypatch.setattr(link, "LATE_S", WAIT_S)
    a, b = make(), make()
    there = f"tcp://127.0.0.1:{free_port()}"
    a.connect(there)
    poll_until(a, DialRefused(there))
    b.bind(there)
    poll_until(a, Connected(there))


def test_poll_returns_a_flood_in_batches(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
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


def test_wake_from_another_thread_ends_a_poll(make: Make) -> None:
    a = make()
    for _ in range(200):
        waker = threading.Thread(target=a.wake)
        waker.start()
        start_s = time.monotonic()
        a.poll(WAIT_S)
        assert time.monotonic() - start_s < WAIT_S / 2
        waker.join()


def test_wakes_coalesce_and_none_is_lost(make: Make) -> None:
    a = make()
    box: list[int] = []

    def work() -> None:
        for number in range(20_000):
            box.append(number)
            a.wake()

    workers = [threading.Thread(target=work) for _ in range(2)]
    for worker in workers:
        worker.start()
    taken, polls = 0, 0
    while taken < 40_000:
        start_s = time.monotonic()
        a.poll(WAIT_S)
        assert time.monotonic() - start_s < WAIT_S / 2, "a wake was lost"
        polls += 1
        while box:
            box.pop()
            taken += 1
    for worker in workers:
        worker.join()
    assert polls <= 40_001


def test_no_send_before_the_handshake_then_writable(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    assert not a.try_send(there, b"not even dialled")
    a.connect(there)
    assert not a.try_send(there, b"too early")
    seen = poll_until(a, Connected(there), Writable(there))
    assert seen == [Connected(there), Writable(there)]
    assert a.try_send(there, b"now")
    poll_until(b, FrameIn(b"now"))
    assert quiet(a, 0.1) == []


def test_disconnect_is_silent_and_idempotent(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    a.disconnect(there)
    a.connect(there)
    poll_until(a, Connected(there))
    a.disconnect(there)
    a.disconnect(there)
    assert not a.try_send(there, b"gone")
    assert quiet(a, 0.2) == []
    a.connect(there)
    poll_until(a, Connected(there))


def test_redial_reports_the_end_of_the_old_link(make: Make) -> None:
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


def test_ipc(make: Make, tmp_path: Path) -> None:
    a, b, thief = make(), make(), make()
    there = f"ipc://{tmp_path}/node"
    assert b.bind(there) == there
    with pytest.raises(BindError):  # ZeroMQ would let the thief have it, and tell nobody
        thief.bind(there)
    a.connect(there)
    poll_until(a, Connected(there))
    assert a.try_send(there, b"hello")
    poll_until(b, FrameIn(b"hello"))
    b.close()
    poll_until(a, Disconnected(there), DialRefused(there))
    assert thief.bind(there) == there
    poll_until(a, Connected(there))
    thief.close()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_ipc_path_of_a_killed_peer_can_be_bound_again(make: Make, tmp_path: Path) -> None:
    a, b = make(), make()
    process, there = peer_process(LISTENER.format(endpoint=f"ipc://{tmp_path}/node"))
    with process:
        a.connect(there)
        poll_until(a, Connected(there))
        process.kill()
        poll_until(a, Disconnected(there), DialRefused(there), wait_s=2.0)
    b.bind(there)
    poll_until(a, Connected(there))


# ---------------------------------------------------------------- links that break


def test_bind_to_a_used_ipc_path_changes_nothing_there(make: Make, tmp_path: Path) -> None:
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


def test_lock_of_an_ipc_path_follows_no_link_and_changes_no_file(
    make: Make, tmp_path: Path
) -> None:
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


def test_peer_that_restarts_at_its_port_is_connected_again(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    for _ in range(5):
        b.close()
        poll_until(a, Disconnected(there), DialRefused(there))
        assert not a.try_send(there, b"lost")
        b = make()
        b.bind(there)
        poll_until(a, Connected(there), Writable(there))
        assert a.try_send(there, b"back")
        poll_until(b, FrameIn(b"back"))
        assert b.stats["frames_in"] == 1


@pytest.mark.slow
def test_sigkill_is_noticed_and_refused_at_once(make: Make) -> None:
    def kill() -> float:
        a = make()
        process, there = peer_process(LISTENER.format(endpoint=ANY))
        with process:
            a.connect(there)
            poll_until(a, Connected(there))
            start_s = time.monotonic()
            process.kill()
            poll_until(a, Disconnected(there), DialRefused(there))
            took_s = time.monotonic() - start_s
        assert quiet(a, 0.5) == [], "one DialRefused is enough"
        return took_s

    assert_fast(kill, 0.5)


def test_first_dial_of_a_closed_port_is_refused_once(make: Make) -> None:
    a = make()
    there = f"tcp://127.0.0.1:{free_port()}"
    a.connect(there)
    poll_until(a, DialRefused(there))
    assert quiet(a, 1.0) == []


def test_the_refusal_check_does_no_harm_to_a_living_peer(make: Make) -> None:
    """A cut link to a live process: reconnected, not refused; its other links never notice."""
    a, b, c = make(), make(), make()
    there = b.bind(ANY)
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        via = f"tcp://127.0.0.1:{proxy.getsockname()[1]}"
        a.connect(via)
        c.connect(there)
        poll_until(c, Connected(there))
        pumps: list[socket.socket] = []
        threads: list[threading.Thread] = []

        def accept() -> None:
            """The link, the check after the cut, the link again; until the proxy closes."""
            with contextlib.suppress(OSError):
                while True:
                    near, _address = proxy.accept()
                    far = socket.create_connection(("127.0.0.1", port_of(there)))
                    pumps.extend((near, far))
                    for source, sink in ((near, far), (far, near)):
                        threads.append(threading.Thread(target=pump, args=(source, sink)))
                        threads[-1].start()

        acceptor = threading.Thread(target=accept)
        acceptor.start()
        poll_until(a, Connected(via))
        for end in pumps[:2]:
            with contextlib.suppress(OSError):  # cutting one end may have cut the other
                end.shutdown(socket.SHUT_RDWR)
        seen = poll_until(a, Disconnected(via), Connected(via))
        assert DialRefused(via) not in seen
        assert c.try_send(there, b"undisturbed")
        poll_until(b, FrameIn(b"undisturbed"))
        assert quiet(c, 0.1) == []
        a.disconnect(via)
        proxy.shutdown(socket.SHUT_RDWR)
        acceptor.join(WAIT_S)
        for end in pumps:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in threads:
            thread.join(WAIT_S)
        for end in pumps:
            end.close()


def test_a_check_that_is_reset_at_once_does_not_end_the_poll(make: Make) -> None:
    """A peer that dies while it is being asked: `getpeername` fails on what `connect` made."""
    a = make()
    checks = a._refusal_checks
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = (socket.AF_INET, listener.getsockname())
        out: list[TransportEvent] = []
        checks.start("tcp://127.0.0.1:1", address, out)
        client, _address = listener.accept()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()  # a reset
    assert DialRefused("tcp://127.0.0.1:1") in poll_until(a, DialRefused("tcp://127.0.0.1:1"))


def test_death_is_reported_although_the_first_check_gets_no_reset(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(f"tcp://127.0.0.1:{free_port()}")
    a.connect(there)
    poll_until(a, Connected(there))
    b.close()
    with socket.create_server(("127.0.0.1", port_of(there))) as dying:
        poll_until(a, Disconnected(there))
        silent, _address = dying.accept()
    with silent:
        poll_until(a, DialRefused(there))


# ---------------------------------------------------------------- bounds


def test_peer_that_never_reads_costs_bounded_memory(make: Make) -> None:
    a, lazy, busy = make(), make(), make()
    there, elsewhere = lazy.bind(ANY), busy.bind(ANY)
    a.connect(there)
    a.connect(elsewhere)
    poll_until(a, Connected(there))
    assert a.try_send(elsewhere, b"") or poll_until(a, Writable(elsewhere))
    before = _rss_bytes()
    frame = bytes(64 * 1024)
    taken = fill(a, there, frame)
    grown = _rss_bytes() - before
    print(f"never read: {taken} frames of 64 KiB taken, {grown / 2**20:.0f} MiB at both ends")
    # 128 at the sender, 256 at the receiver, and what the kernel holds in between.
    assert 384 <= taken < 384 + 256
    assert grown < 64 * 2**20
    assert a.try_send(elsewhere, b"fine")
    poll_until(busy, FrameIn(b"fine"))

    got = 0
    deadline_s = time.monotonic() + WAIT_S
    happened: list[TransportEvent] = []
    while (got < taken or Writable(there) not in happened) and time.monotonic() < deadline_s:
        got += len(lazy.poll(0.01))
        happened += a.poll(0)
    assert got == taken
    assert happened.count(Writable(there)) == 1
    assert a.try_send(there, b"room again")
    poll_until(lazy, FrameIn(b"room again"))


def _rss_bytes() -> int:
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def test_writable_is_reported_after_a_refusal_and_a_later_send(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    fill(a, there, bytes(64 * 1024))
    deadline_s = time.monotonic() + WAIT_S
    while not a.try_send(there, b"urgent"):
        assert time.monotonic() < deadline_s
        b.poll(0.01)
    seen = poll_until(a, Writable(there))
    assert seen == [Writable(there)]
    assert Writable(there) not in quiet(a, 0.1)


def test_a_frame_that_is_too_long_is_not_sent(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    with pytest.raises(PayloadTooLargeError):
        a.try_send(there, bytes(FRAME_BYTES_MAX + 1))
    assert a.stats["oversized"] == 1
    largest = bytes(FRAME_BYTES_MAX)
    assert a.try_send(there, largest)
    poll_until(b, FrameIn(largest))


@pytest.fixture
def raw() -> Iterator[Callable[[str], zmq.Socket[bytes]]]:
    """Open a plain DEALER socket, which speaks ZMTP but not this library's protocol."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    sockets: list[zmq.Socket[bytes]] = []

    def dial(endpoint: str) -> zmq.Socket[bytes]:
        dealer = context.socket(zmq.DEALER)
        dealer.linger = 0
        dealer.connect(endpoint)
        sockets.append(dealer)
        return dealer

    yield dial
    for dealer in sockets:
        dealer.close(linger=0)
    context.term()


def test_oversized_message_is_rejected(make: Make, raw: Callable[[str], zmq.Socket[bytes]]) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    raw(there).send(bytes(FRAME_BYTES_MAX + 1))
    a.connect(there)
    poll_until(a, Connected(there))
    assert quiet(b, 0.5) == []
    assert a.try_send(there, b"honest")
    assert poll_until(b, FrameIn(b"honest")) == [FrameIn(b"honest")]


def test_parts_of_a_multipart_message_are_separate_frames(
    make: Make, raw: Callable[[str], zmq.Socket[bytes]]
) -> None:
    b = make()
    there = b.bind(ANY)
    stranger = raw(there)
    stranger.send(b"before")
    stranger.send_multipart([b"two", b"parts"])
    stranger.send(b"after")
    said = [b"before", b"two", b"parts", b"after"]
    assert poll_until(b, FrameIn(b"after")) == [FrameIn(part) for part in said]


def test_replies_of_a_hostile_listener_are_not_buffered(make: Make) -> None:
    """We never read an outbound socket: it may hold one small message and no more."""
    a = make()
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with context, context.socket(zmq.DEALER) as hostile:
        hostile.linger = 0
        port = hostile.bind_to_random_port("tcp://127.0.0.1")
        there = f"tcp://127.0.0.1:{port}"
        a.connect(there)
        poll_until(a, Connected(there))
        before = _rss_bytes()
        hostile.sndtimeo = 100
        with contextlib.suppress(zmq.Again):
            for _ in range(100_000):
                hostile.send(bytes(4096))
        assert _rss_bytes() - before < 32 * 2**20
        assert a.try_send(there, b"still writing")
        assert hostile.recv() == b"still writing"
        a.disconnect(there)


# ---------------------------------------------------------------- strangers and nonsense


@pytest.mark.parametrize("name", STRANGE)
@pytest.mark.usefixtures("no_handshake_timeout")
def test_other_protocols_are_disconnected(name: str, make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    with socket.create_connection(("127.0.0.1", port_of(there))) as stranger:
        stranger.settimeout(WAIT_S)
        stranger.sendall(STRANGE[name])
        try:
            while stranger.recv(4096):
                pass
        except ConnectionResetError:
            pass
    seen = quiet(b, 0.1)
    assert a.try_send(there, b"honest")
    seen += poll_until(b, FrameIn(b"honest"))
    assert [h for h in seen if isinstance(h, FrameIn)] == [FrameIn(b"honest")]
    assert quiet(a, 0.05) == []


def test_half_open_connections_do_not_block_peers(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    idle = [socket.create_connection(("127.0.0.1", port_of(there))) for _ in range(200)]
    a.connect(there)
    poll_until(a, Connected(there), wait_s=2.0)
    for stranger in idle:
        stranger.close()


def test_web_server_is_not_accepted_as_a_peer(make: Make) -> None:
    a = make()
    with socket.create_server(("127.0.0.1", 0)) as web:
        there = f"tcp://127.0.0.1:{web.getsockname()[1]}"
        a.connect(there)
        client, _address = web.accept()
        with client:
            client.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n" * 10)
            no_node = HandshakeFailed(there, "the program that listens there is not a node")
            assert set(poll_until(a, no_node)) == {no_node}
        a.disconnect(there)


def test_node_that_replaces_a_web_server_is_connected(make: Make) -> None:
    """ZeroMQ never redials an endpoint that has answered in another protocol."""
    a, b = make(), make()
    with socket.create_server(("127.0.0.1", 0)) as web:
        there = f"tcp://127.0.0.1:{web.getsockname()[1]}"
        a.connect(there)
        client, _address = web.accept()
        with client:
            client.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n" * 10)
            poll_until(a, HandshakeFailed(there, "the program that listens there is not a node"))
    b.bind(there)
    poll_until(a, Connected(there))


GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
"""The ZMTP 3.1 greeting for the NULL mechanism."""

BUSY_DIALLER: Final = """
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
def test_peer_that_disconnects_in_the_handshake_harms_no_process() -> None:
    """libzmq aborts if an answer for the broken handshake arrives while it begins the next one."""
    with socket.create_server(("127.0.0.1", 0)) as dying:
        there = f"tcp://127.0.0.1:{dying.getsockname()[1]}"
        command = [sys.executable, "-c", BUSY_DIALLER, there]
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


@pytest.mark.parametrize(
    "endpoint",
    [
        "",
        "nonsense",
        "tcp://",
        "tcp://127.0.0.1",
        "tcp://127.0.0.1:99999",
        "tcp://192.0.2.1:4000",
        "tcp://127.0.0.1:1\0",
        "udp://127.0.0.1:1",
        "inproc://here",
        "ipc:///no/such/place",
    ],
)
def test_invalid_bind_endpoint_raises_bind_error(endpoint: str, make: Make) -> None:
    with pytest.raises(BindError):
        make().bind(endpoint)


def test_binding_to_a_port_in_use_is_a_bind_error(make: Make) -> None:
    there = make().bind(ANY)
    with pytest.raises(BindError, match=r"in use$"):
        make().bind(there)


def test_error_for_an_invalid_endpoint_names_the_limit(make: Make) -> None:
    with pytest.raises(BindError, match="up to 65535"):
        make().bind("tcp://127.0.0.1:99999")
    with pytest.raises(BindError, match="up to 107 bytes"):
        make().bind(f"ipc:///tmp/{'x' * 107}")


def test_interface_is_advertised_by_its_ipv4_address(make: Make) -> None:
    """Most containers have no IPv6 address."""
    assert make().bind("tcp://lo:*").startswith("tcp://127.0.0.1:")


def test_an_endpoint_is_bound_in_the_development_mode_of_python() -> None:
    """pyzmq before 27.0.2 fails to bind there."""
    code = "from crdtpubsub import SyncNode\nwith SyncNode('tcp://127.0.0.1:*'): pass"
    subprocess.run([sys.executable, "-X", "dev", "-c", code], check=True, timeout=60)


def test_localhost_is_advertised_by_its_ipv4_address(make: Make) -> None:
    assert "::ffff:" not in make().bind("tcp://localhost:*")


@pytest.mark.parametrize(
    "endpoint",
    [
        "",
        "nonsense",
        "tcp://",
        "tcp://h",
        "tcp://h:0",
        "tcp://h:65536",
        "tcp://127.0.0.1:*",
        "tcp://a;b:1",
        "tcp://web-0..svc:1",
        "tcp://.svc:1",
        f"tcp://{'x' * 64}.svc:1",
        "tcp://h:1\0",
        "tcp://h:1\n",
        "tcp://h:\u0661",
        "tcp://\ud800:1",
        "inproc://x",
        "udp://h:1",
        "ipc://",
        "ipc://" + "x" * 200,
    ],
)
def test_invalid_dial_endpoint_raises_config_error(endpoint: str, make: Make) -> None:
    assert not is_endpoint(endpoint)
    with pytest.raises(ConfigError):
        make().connect(endpoint)


@pytest.mark.parametrize(
    "endpoint",
    [
        "tcp://[::1]:7000",
        "tcp://localhost:1",
        "tcp://web-0.svc.:1",
        "tcp://a_b:1",
        "ipc://@abstract",
    ],
)
def test_valid_endpoints_are_accepted(endpoint: str) -> None:
    assert is_endpoint(endpoint)


def test_ipv6(make: Make) -> None:
    a, b = make(), make()
    try:
        there = b.bind("tcp://[::1]:*")
    except BindError:
        pytest.skip("no IPv6 here")
    a.connect(there)
    poll_until(a, Connected(there))
    b.close()
    poll_until(a, Disconnected(there), DialRefused(there))


def test_too_many_links_are_refused_by_name(make: Make) -> None:
    a = make()
    a.links_max = 1  # type: ignore[misc]
    a.connect("tcp://127.0.0.1:1")
    a.connect("tcp://127.0.0.1:1")
    with pytest.raises(ConfigError, match="ulimit"):
        a.connect("tcp://127.0.0.1:2")


# ---------------------------------------------------------------- the end


def _fds() -> set[tuple[str, str]]:
    found = set()
    for fd in list(Path("/proc/self/fd").iterdir()):
        with contextlib.suppress(FileNotFoundError):  # the one that listed the directory
            found.add((fd.name, str(fd.readlink())))
    return found


@pytest.fixture
def black_hole() -> Iterator[str]:
    """An endpoint with a full backlog: the kernel drops further connection requests."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"


def close_busy_transports(black_hole: str) -> float:
    before = _fds()
    a, b, lazy = ZmqTransport(), ZmqTransport(), ZmqTransport()
    there, slow = b.bind(ANY), lazy.bind(ANY)
    a.connect(there)
    a.connect(slow)
    a.connect("tcp://127.0.0.1:1")  # refused for ever
    a.connect(black_hole)
    poll_until(a, Connected(there))
    assert a.try_send(slow, b"") or poll_until(a, Writable(slow))
    fill(a, slow, bytes(64 * 1024))
    b.close()
    poll_until(a, Disconnected(there))  # with a refusal check under way
    start_s = time.monotonic()
    a.close()
    a.close()
    lazy.close()
    took_s = time.monotonic() - start_s
    assert _fds() == before
    assert [t.name for t in threading.enumerate() if "zap" in t.name] == []
    return took_s


def test_close_releases_everything_and_does_not_hang(black_hole: str) -> None:
    assert_fast(lambda: close_busy_transports(black_hole), 1.0)


def test_close_with_linger_delivers_what_was_queued(make: Make) -> None:
    a, b = make(), make()
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    for number in range(100):
        assert a.try_send(there, b"%d" % number)
    a.close(linger_s=WAIT_S)
    poll_until(b, *(FrameIn(b"%d" % number) for number in range(100)))


def test_lingering_for_a_peer_that_never_reads_ends(make: Make) -> None:
    def close() -> float:
        a, b = make(), make()
        there = b.bind(ANY)
        a.connect(there)
        poll_until(a, Connected(there))
        fill(a, there, bytes(64 * 1024))
        start_s = time.monotonic()
        a.close(linger_s=0.3)
        return time.monotonic() - start_s

    assert_fast(close, 1.5)


def test_calls_on_a_closed_transport_raise(make: Make) -> None:
    a = make()
    a.close()
    a.wake()
    a.disconnect("tcp://127.0.0.1:1")
    for call in (
        lambda: a.bind(ANY),
        lambda: a.connect("tcp://127.0.0.1:1"),
        lambda: a.redial("tcp://127.0.0.1:1"),
        lambda: a.try_send("tcp://127.0.0.1:1", b""),
        lambda: a.poll(0),
    ):
        with pytest.raises(ClosedError):
            call()


FORKER = """
import os
from crdtpubsub.errors import ForkedError
from crdtpubsub._transport import Connected, FrameIn, ZmqTransport
a, b = ZmqTransport(), ZmqTransport()
there = b.bind("tcp://127.0.0.1:*")
a.connect(there)
while Connected(there) not in a.poll(1): pass
if (child := os.fork()) == 0:
    refused = 0
    for call in (lambda: a.bind(there), lambda: a.connect(there), lambda: a.poll(0),
                 lambda: a.redial(there), lambda: a.disconnect(there),
                 lambda: a.try_send(there, b"lost")):
        try: call()
        except ForkedError: refused += 1
    a.wake(); a.close(); b.close()
    del a, b
    os._exit(refused)
status = os.waitpid(child, 0)[1]
assert a.try_send(there, b"parent")
while FrameIn(b"parent") not in b.poll(1): pass
a.close(); b.close()
print(os.waitstatus_to_exitcode(status))
"""


def test_transport_raises_in_a_forked_child() -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-W", "ignore::DeprecationWarning", "-c", FORKER],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.stdout.strip() == "6", done.stderr
    assert ForkedError.__name__ not in done.stderr


@pytest.mark.nightly
@pytest.mark.usefixtures("private_network")
def test_three_hundred_unreachable_endpoints_are_cheap(make: Make) -> None:
    a = make()
    port = free_port()
    for number in range(300):
        a.connect(f"tcp://127.1.{number // 200}.{1 + number % 200}:{port}")
    quiet(a, 15.0)  # until the back-off has reached its 5 s
    cpu_s, start_s = time.process_time(), time.monotonic()
    assert quiet(a, max(10, scaled(10))) == []
    percent = 100 * (time.process_time() - cpu_s) / (time.monotonic() - start_s)
    print(f"300 unreachable endpoints: {percent:.2f} % CPU")
    assert percent < 2.0


def test_deleted_path_is_restored_any_number_of_times(make: Make, tmp_path: Path) -> None:
    """Connections outlive the file, and only the listeners that have one stay open.

    A frame passes after each restore, as it does in a node. While ZeroMQ's I/O thread waits for a
    CPU, `unbind` can miss a listener that was bound just before; the frame shows that it has run.
    """
    path = tmp_path / "s"
    there, here = f"ipc://{path}", make()
    here.bind(there)
    peers = []
    for number in range(200):
        if number % 80 == 0:
            peers.append(make())
            peers[-1].connect(there)
            poll_until(peers[-1], Connected(there))
        path.unlink()
        assert here.renew(there)
        here.listen_again()
        assert path.is_socket()
        for peer in peers:
            assert peer.try_send(there, b"still connected")
            poll_until(here, FrameIn(b"still connected"))
            assert peer.poll(0) == []

    def listeners() -> list[str]:
        rows = Path("/proc/net/unix").read_text().splitlines()
        return [row for row in rows if " 00010000 " in row and f" {tmp_path}/" in row]

    assert not here.renew(there)  # closes the listener that the last round has retired
    wait_until(lambda: len(listeners()) == len(peers) + 1, why=lambda: "\n".join(listeners()))
