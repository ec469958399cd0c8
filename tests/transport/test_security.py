"""Authentication on real sockets: each pair of configurations, and unauthorised connections."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import zmq

from crdtpubsub import SyncNode
from crdtpubsub._transport import (
    FRAME_BYTES_MAX,
    Connected,
    CurveSecurity,
    Disconnected,
    FrameIn,
    HandshakeFailed,
    Security,
    TransportEvent,
    ZmqTransport,
)
from crdtpubsub._transport.link import (
    HANDSHAKE_SUCCEEDED,
    NO_GREETING,
    RETRY_MAX_S,
    monitor_events,
    open_monitor,
)
from tests.conftest import scaled
from tests.support.nodes import WAIT_S, wait_until
from tests.support.ports import free_port
from tests.transport.helpers import ANY, STRANGE, poll_until, port_of, pump, quiet

pytestmark = pytest.mark.net

OLD: Final = "old secret, long enough"
NEW: Final = "new secret, long enough"
OTHER: Final = "somebody else's secret"

NO_SECRET: Final[list[str]] = []

_known: dict[tuple[str, ...], CurveSecurity] = {}


def security_of(secrets: list[str]) -> CurveSecurity | None:
    """The same for the same: deriving takes its time, on purpose."""
    if not secrets:
        return None
    if (security := _known.get(tuple(secrets))) is None:
        security = _known[tuple(secrets)] = CurveSecurity(secrets)
    return security


Make = Callable[..., ZmqTransport]


@pytest.fixture
def make() -> Iterator[Make]:
    """Make transports that are closed at the end."""
    made: list[ZmqTransport] = []

    def one(*secrets: str, security: Security | None = None) -> ZmqTransport:
        made.append(ZmqTransport(security=security or security_of(list(secrets))))
        return made[-1]

    yield one
    for transport in made:
        transport.close()


def until_counted(counter: str, least: int, *polled: ZmqTransport) -> None:
    """Poll all until the first has counted so many."""
    deadline_s = time.monotonic() + WAIT_S
    while polled[0].stats[counter] < least:
        assert time.monotonic() < deadline_s, f"{counter}: {polled[0].stats[counter]}"
        for transport in polled:
            transport.poll(0.01)


# ---------------------------------------------------------------- holders


@pytest.mark.parametrize("scheme", ["tcp", "ipc"])
def test_nodes_with_one_secret_connect(scheme: str, make: Make, tmp_path: Path) -> None:
    a, b = make(NEW), make(NEW)
    there = b.bind(ANY if scheme == "tcp" else f"ipc://{tmp_path}/node")
    a.connect(there)
    poll_until(a, Connected(there))
    assert a.try_send(there, b"hello")
    poll_until(b, FrameIn(b"hello"))
    assert a.stats["handshakes_failed"] == b.stats["strangers_refused"] == 0


def test_longest_frame_fits_with_encryption(make: Make) -> None:
    """ZeroMQ counts the encrypted bytes against its limit, and would drop the connection."""
    a, b = make(NEW), make(NEW)
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    largest = bytes(FRAME_BYTES_MAX)
    assert a.try_send(there, largest)
    poll_until(b, FrameIn(largest))
    assert quiet(a, 0.1) == []


def test_frames_are_encrypted_on_the_wire(make: Make) -> None:
    a, b = make(NEW), make(NEW)
    there = b.bind(ANY)
    heard = bytearray()
    with socket.create_server(("127.0.0.1", 0)) as tap:

        def listen_in() -> None:
            near, _address = tap.accept()
            with near, socket.create_connection(("127.0.0.1", port_of(there))) as far:
                back = threading.Thread(target=pump, args=(far, near))
                back.start()
                with contextlib.suppress(OSError):
                    while data := near.recv(65536):
                        heard.extend(data)
                        far.sendall(data)
                with contextlib.suppress(OSError):
                    far.shutdown(socket.SHUT_RDWR)
                back.join(WAIT_S)

        listener = threading.Thread(target=listen_in)
        listener.start()
        via = f"tcp://127.0.0.1:{tap.getsockname()[1]}"
        a.connect(via)
        poll_until(a, Connected(via))
        for _ in range(10):
            assert a.try_send(via, b"a word that stands out " * 10)
        poll_until(b, *[FrameIn(b"a word that stands out " * 10)] * 10)
        a.close()
        listener.join(WAIT_S)
    assert len(heard) > 2300
    assert b"CURVE" in heard
    assert b"stands out" not in heard


class Forger:
    """A proxy that changes one byte on its way to the listener, on demand."""

    def __init__(self, there: str) -> None:
        self.there = there
        self.forge = False
        self.forged = threading.Event()
        self.tap = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"tcp://127.0.0.1:{self.tap.getsockname()[1]}"
        self.ends: list[socket.socket] = []
        self.threads = [threading.Thread(target=self.accept)]
        self.threads[0].start()

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _address = self.tap.accept()
                far = socket.create_connection(("127.0.0.1", port_of(self.there)))
                self.ends += near, far
                for source, sink, inward in ((near, far, True), (far, near, False)):
                    self.threads.append(
                        threading.Thread(target=self.pass_on, args=(source, sink, inward))
                    )
                    self.threads[-1].start()

    def pass_on(self, source: socket.socket, sink: socket.socket, inward: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if self.forge and inward:
                    self.forge = False
                    data = data[:-1] + bytes([data[-1] ^ 1])  # of the frame's text, or its seal
                    sink.sendall(data)
                    self.forged.set()
                else:
                    sink.sendall(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.tap.shutdown(socket.SHUT_RDWR)
        self.threads[0].join(WAIT_S)
        for end in self.ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in self.threads:
            thread.join(WAIT_S)
        for end in (*self.ends, self.tap):
            end.close()


def test_tampered_frame_is_rejected(make: Make) -> None:
    """libzmq closes or stalls that connection. The engine redials a stalled one."""
    a, b = make(NEW), make(NEW)
    forger = Forger(b.bind(ANY))
    via = forger.endpoint
    a.connect(via)
    poll_until(a, Connected(via))
    assert a.try_send(via, b"before")
    poll_until(b, FrameIn(b"before"))
    forger.forge = True
    assert a.try_send(via, b"forged")
    assert forger.forged.wait(WAIT_S)
    a.redial(via)
    poll_until(a, Disconnected(via), Connected(via))
    assert a.try_send(via, b"after")
    assert [h for h in poll_until(b, FrameIn(b"after")) if isinstance(h, FrameIn)] == [
        FrameIn(b"after")
    ]
    a.close()
    b.close()
    forger.close()


@pytest.mark.slow
def test_nodes_recover_from_a_changed_frame() -> None:
    there = f"tcp://127.0.0.1:{free_port()}"
    forger = Forger(there)
    with (
        SyncNode(there, advertise=forger.endpoint, secret=NEW) as b,
        b.subscribe("room") as room,
        SyncNode(ANY, seeds=[forger.endpoint], secret=NEW) as a,
    ):
        a.wait_for("room", 1, timeout=WAIT_S)
        forger.forge = True
        assert forger.forged.wait(WAIT_S)
        deadline_s, received = time.monotonic() + 120.0, None
        while received is None:
            assert time.monotonic() < deadline_s
            a.publish("room", "after")
            with contextlib.suppress(TimeoutError):
                received = room.get(timeout=0.2)
        assert received.data == "after"
    forger.close()


# ---------------------------------------------------------------- the matrix

ADMITTED_PAIRS = [
    ([OLD], [OLD, NEW]),
    ([OLD, NEW], [OLD]),
    ([OLD, NEW], [NEW, OLD]),
    ([NEW, OLD], [OLD, NEW]),
    ([NEW, OLD], [NEW]),
    ([NEW], [NEW, OLD]),
    ([NEW, OTHER, OLD], [OLD, OTHER, NEW]),
    ([NEW], [OLD, OTHER, NEW]),
]


@pytest.mark.slow
@pytest.mark.parametrize(("listens", "dials"), ADMITTED_PAIRS)
def test_one_shared_secret_of_several_is_enough(
    listens: list[str], dials: list[str], make: Make
) -> None:
    a, b = make(*dials), make(*listens)
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there), wait_s=3.0)
    assert a.try_send(there, b"in")
    poll_until(b, FrameIn(b"in"))
    failed = a.stats["handshakes_failed"]
    assert failed == dials.index(listens[0]), "in turn, and each at once"
    a.disconnect(there)
    a.connect(there)
    poll_until(a, Connected(there))
    assert a.stats["handshakes_failed"] == failed, "it is remembered which"


REFUSED_PAIRS = [
    (NO_SECRET, [NEW], "the other side uses no", "uses a secret"),
    ([NEW], NO_SECRET, "the other side uses a secret", "uses no secret"),
    ([NEW], [OTHER], "the secret differs", "wrong secret"),
    ([NEW], [OLD, OTHER], "the secret differs", "wrong secret"),
    ([OLD, OTHER], [NEW], "the secret differs", "wrong secret"),
    ([OLD, NEW], [NEW], "the secret differs", "wrong secret"),  # not yet: it listens with old
]


@pytest.mark.parametrize(("listens", "dials", "why", "why_there"), REFUSED_PAIRS)
def test_secret_mismatch_is_reported_with_its_reason(
    listens: list[str], dials: list[str], why: str, why_there: str, make: Make
) -> None:
    a, b = make(*dials), make(*listens)
    there = b.bind(ANY)
    a.connect(there)
    assert not a.try_send(there, b"let me in")
    seen: list[TransportEvent] = []
    seen_there: list[TransportEvent] = []
    deadline_s = time.monotonic() + WAIT_S
    # Of two mechanisms that differ, the slower reader may never get to see the other's.
    differ = not (listens and dials)

    def is_reported() -> bool:
        if not dials:  # without a secret, a connection that is merely closed is only counted
            refused = b.stats["strangers_refused"] + b.stats["strangers_broke_off"]
            return bool(seen or seen_there) and min(a.stats["handshakes_failed"], refused) >= 3
        return len(seen) >= 3 and bool(
            seen_there or (differ and b.stats["strangers_broke_off"] >= 3)
        )

    while not is_reported():
        assert time.monotonic() < deadline_s, (seen, seen_there)
        seen += a.poll(0.01)
        seen_there += b.poll(0.01)
        assert not a.try_send(there, b"let me in")
    for happening in seen:
        assert isinstance(happening, HandshakeFailed)
        assert happening.endpoint == there
        hung_up = "it closes the connection: the secret differs" in happening.why
        assert why in happening.why or (hung_up and differ), happening
    for happening in seen_there:
        assert isinstance(happening, HandshakeFailed)
        assert (happening.endpoint, why_there in happening.why) == (None, True), happening
    assert a.stats["handshakes_failed"] >= 3 * max(1, len(dials))
    assert b.stats["strangers_refused"] + b.stats["strangers_broke_off"] >= 3
    assert b.stats["frames_in"] == 0


def test_proxy_without_a_node_behind_it_is_no_wrong_secret(make: Make) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        proxy.setblocking(False)
        a, there = make(OLD, NEW), f"tcp://127.0.0.1:{proxy.getsockname()[1]}"
        a.connect(there)
        seen: list[TransportEvent] = []

        def reported() -> bool:
            with contextlib.suppress(BlockingIOError):
                proxy.accept()[0].close()
            seen.extend(a.poll(0))
            return len(seen) >= 2

        wait_until(reported)
    assert seen == [HandshakeFailed(there, NO_GREETING)] * 2


def test_refused_link_comes_up_when_the_peer_gets_the_secret(make: Make) -> None:
    """Also after a refusal that ends ZeroMQ's own redialling: another security mechanism."""
    a, b = make(NEW), make()
    there = b.bind(ANY)
    a.connect(there)
    until_counted("handshakes_failed", 1, a, b)
    b.close()
    b = make(OTHER)
    b.bind(there)
    until_counted("strangers_refused", 2, b, a)
    b.close()
    b = make(NEW)
    b.bind(there)
    poll_until(a, Connected(there), wait_s=2 * RETRY_MAX_S)
    assert a.try_send(there, b"at last")
    poll_until(b, FrameIn(b"at last"))


def test_link_survives_a_restart_with_another_secret(make: Make) -> None:
    a, b = make(OLD, NEW), make(OLD, NEW)
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    for secrets in ([NEW, OLD], [NEW], [OLD]):
        b.close()
        b = make(*secrets)
        b.bind(there)
        start_s = time.monotonic()
        poll_until(a, Disconnected(there), Connected(there))
        print(f"up again with {len(secrets)} secrets after {time.monotonic() - start_s:.3f} s")
        assert a.try_send(there, b"again")
        poll_until(b, FrameIn(b"again"))


def test_removed_secret_is_rejected(make: Make) -> None:
    """The last step of a rotation: nodes that have the old secret only are refused."""
    a, b = make(OLD), make(OLD, NEW)
    there = b.bind(ANY)
    a.connect(there)
    poll_until(a, Connected(there))
    b.close()
    b = make(NEW)
    b.bind(there)
    until_counted("handshakes_failed", 2, a, b)
    assert not a.try_send(there, b"it was me")
    assert b.stats["strangers_refused"] >= 1
    assert b.stats["frames_in"] == 0


@pytest.mark.slow
def test_failed_handshake_is_retried_with_back_off(make: Make) -> None:
    a, b = make(OLD, OTHER), make(NEW)
    there = b.bind(ANY)
    a.connect(there)
    until_counted("handshakes_failed", 1, a, b)
    told, start_s = [], time.monotonic()
    while time.monotonic() - start_s < 2.0:
        told += [h for h in a.poll(0.05) if isinstance(h, HandshakeFailed)]
    # Rounds end after 0, 0.1, 0.3, 0.7, 1.5, 3.1 s or later, each wait 20 % longer or shorter;
    # the first tells nothing. ZeroMQ alone would ask twenty times.
    assert 1 <= len(told) <= 5


# ---------------------------------------------------------------- strangers


@pytest.fixture
def stranger() -> Iterator[Callable[[str, Callable[[zmq.Socket[bytes]], None]], bool]]:
    """Dial with a socket prepared in any way; whether the handshake succeeded."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    open_sockets: list[zmq.Socket[bytes]] = []

    def dial(endpoint: str, prepare: Callable[[zmq.Socket[bytes]], None]) -> bool:
        dealer = context.socket(zmq.DEALER)
        open_sockets.append(dealer)
        dealer.linger = 0
        prepare(dealer)
        over = int(zmq.EVENT_DISCONNECTED) | HANDSHAKE_SUCCEEDED
        monitor = open_monitor(context, dealer, over)
        open_sockets.append(monitor)
        dealer.connect(endpoint)
        dealer.send(b"I am one of you", zmq.NOBLOCK)
        assert monitor.poll(round(WAIT_S * 1000)), "neither in nor out"
        event, _value = next(monitor_events(monitor))
        dealer.monitor(None, 0)
        return event == HANDSHAKE_SUCCEEDED

    yield dial
    for one in open_sockets:
        one.close(linger=0)
    context.term()


def as_null(dealer: zmq.Socket[bytes]) -> None:
    """No keys."""


def as_plain(dealer: zmq.Socket[bytes]) -> None:
    dealer.setsockopt(zmq.PLAIN_USERNAME, b"admin")
    dealer.setsockopt(zmq.PLAIN_PASSWORD, NEW.encode())


def as_curve_by_chance(dealer: zmq.Socket[bytes]) -> None:
    _with_keys(dealer, zmq.curve_keypair()[0], *zmq.curve_keypair())


def with_public_keys_only(dealer: zmq.Socket[bytes]) -> None:
    """Use the server's public key with an unrelated client key pair."""
    _with_keys(dealer, _of(NEW).server_public, *zmq.curve_keypair())


def with_forged_client_key(dealer: zmq.Socket[bytes]) -> None:
    """Present a valid client public key without having its private key."""
    mine = _of(NEW)
    _with_keys(dealer, mine.server_public, mine.client_public, zmq.curve_keypair()[1])


def with_swapped_keys(dealer: zmq.Socket[bytes]) -> None:
    """A key is valid in one role only: the server's pair does not authenticate a client."""
    mine = _of(NEW)
    _with_keys(dealer, mine.server_public, mine.server_public, mine.server_secret)


def as_holder(dealer: zmq.Socket[bytes]) -> None:
    mine = _of(NEW)
    _with_keys(dealer, mine.server_public, mine.client_public, mine.client_secret)


def _of(secret: str):  # type: ignore[no-untyped-def]
    security = security_of([secret])
    assert security is not None
    return security._keys[0]


def _with_keys(dealer: zmq.Socket[bytes], server: bytes, public: bytes, secret: bytes) -> None:
    dealer.setsockopt(zmq.CURVE_SERVERKEY, server)
    dealer.setsockopt(zmq.CURVE_PUBLICKEY, public)
    dealer.setsockopt(zmq.CURVE_SECRETKEY, secret)


STRANGERS = [
    as_null,
    as_plain,
    as_curve_by_chance,
    with_public_keys_only,
    with_forged_client_key,
    with_swapped_keys,
]

Stranger = Callable[[str, Callable[[zmq.Socket[bytes]], None]], bool]


@pytest.mark.slow
@pytest.mark.parametrize("prepare", STRANGERS, ids=lambda prepare: prepare.__name__)
def test_stranger_without_the_secret_is_refused(
    prepare: Callable[[zmq.Socket[bytes]], None], make: Make, stranger: Stranger
) -> None:
    a, b = make(NEW), make(NEW)
    there = b.bind(ANY)
    assert not stranger(there, prepare)
    deadline_s = time.monotonic() + WAIT_S
    while not b.stats["strangers_refused"] + b.stats["strangers_broke_off"]:
        assert time.monotonic() < deadline_s
        b.poll(0.01)
    a.connect(there)
    poll_until(a, Connected(there))
    assert a.try_send(there, b"honest")
    seen = poll_until(b, FrameIn(b"honest"))
    assert [h for h in seen if isinstance(h, FrameIn)] == [FrameIn(b"honest")]
    assert b.stats["frames_in"] == 1


def test_stranger_with_the_secret_is_admitted(make: Make, stranger: Stranger) -> None:
    """The strangers above fail because they lack the secret, not because of how they connect."""
    b = make(NEW)
    there = b.bind(ANY)
    assert stranger(there, as_holder)
    poll_until(b, FrameIn(b"I am one of you"))


@pytest.mark.parametrize("name", STRANGE)
@pytest.mark.usefixtures("no_handshake_timeout")
def test_other_protocols_are_disconnected_from_a_secret_node(name: str, make: Make) -> None:
    b = make(NEW)
    there = b.bind(ANY)
    with socket.create_connection(("127.0.0.1", port_of(there))) as strange:
        strange.settimeout(WAIT_S)
        strange.sendall(STRANGE[name])
        with contextlib.suppress(ConnectionResetError):
            while strange.recv(4096):
                pass
    assert [h for h in quiet(b, 0.1) if isinstance(h, FrameIn)] == []
    assert b.stats["frames_in"] == 0


GREETINGS = {
    "zmtp 1.0": b"\x01\x00",
    "zmtp 2.0": b"\xff" + bytes(7) + b"\x01\x7f\x01\x05",
    "zmtp 3.0, no keys": b"\xff"
    + bytes(7)
    + b"\x01\x7f\x03\x00"
    + b"NULL".ljust(20, b"\0")
    + bytes(32),
}


@pytest.mark.parametrize("greeting", GREETINGS)
def test_listener_without_keys_gets_no_data(greeting: str, make: Make) -> None:
    """A program that listens in the place of a node may ask for a link without encryption."""
    a = make(NEW)
    with socket.create_server(("127.0.0.1", 0)) as trap:
        there = f"tcp://127.0.0.1:{trap.getsockname()[1]}"
        a.connect(there)
        victim, _address = trap.accept()
        with victim:
            victim.settimeout(WAIT_S)
            victim.sendall(GREETINGS[greeting])
            heard = b""
            with contextlib.suppress(ConnectionResetError):
                while data := victim.recv(4096):
                    heard += data
                    assert not a.try_send(there, b"secrets")
        until_counted("handshakes_failed", 1, a)
        a.disconnect(there)
    assert len(heard) <= 64  # of a greeting: the mechanism's name, and no key
    assert b"secrets" not in heard


# ---------------------------------------------------------------- fails closed


class Mistaken:
    """A `Security` whose `admit` fails in a configurable way."""

    def __init__(self, inner: CurveSecurity, error: BaseException | None) -> None:
        self._inner = inner
        self.error = error
        self.asked = 0
        self.keys = inner.keys
        self.prepare_inbound = inner.prepare_inbound
        self.prepare_outbound = inner.prepare_outbound

    def admit(self, *request: Any) -> bytes:
        self.asked += 1
        if self.error is not None:
            raise self.error
        return self._inner.admit(*request)


@pytest.mark.slow
def test_handshake_handler_fails_closed_on_an_error(make: Make) -> None:
    inner = security_of([NEW])
    assert inner is not None
    wrong = Mistaken(inner, ValueError("a bug of ours"))
    a, b = make(NEW), make(security=wrong)
    there = b.bind(ANY)
    a.connect(there)
    until_counted("handshakes_failed", 1, a, b)
    assert wrong.asked >= 1
    assert not a.try_send(there, b"in")
    wrong.error = None
    poll_until(a, Connected(there))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_dead_handshake_handler_fails_closed(make: Make) -> None:
    inner = security_of([NEW])
    assert inner is not None
    wrong = Mistaken(inner, None)
    early, a, late, b = make(NEW), make(NEW), make(NEW), make(security=wrong)
    there = b.bind(ANY)
    early.connect(there)
    poll_until(early, Connected(there))
    wrong.error = SystemExit()  # ends a thread silently
    a.connect(there)
    assert b._zap is not None
    b._zap._thread.join(WAIT_S)
    assert not b._zap._thread.is_alive()
    late.connect(there)
    until_counted("handshakes_failed", 1, late, b)  # at the end of HANDSHAKE_IVL, 5 s
    assert not late.try_send(there, b"in")
    a.poll(0)
    assert not a.try_send(there, b"in")
    assert early.try_send(there, b"still in")
    poll_until(b, FrameIn(b"still in"))


def test_handshakes_do_not_need_a_poll(make: Make) -> None:
    """The handler has its own thread, so a busy node admits peers."""
    a, c, busy = make(NEW), make(OTHER), make(NEW)
    there = busy.bind(ANY)
    c.connect(there)
    until_counted("handshakes_failed", 2, c)
    a.connect(there)
    poll_until(a, Connected(there), wait_s=2.0)
    assert not c.try_send(there, b"in")


# ---------------------------------------------------------------- cost


def _fds() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def test_failed_handshakes_leave_nothing_behind() -> None:
    before = _fds()
    security = security_of([OLD, OTHER])
    a, b = ZmqTransport(security=security), ZmqTransport(security=security_of([NEW]))
    there = b.bind(ANY)
    a.connect(there)
    until_counted("handshakes_failed", 4, a, b)
    held = _fds()
    until_counted("handshakes_failed", 8, a, b)
    assert _fds() <= held + 6  # one dial more or less under way
    a.redial(there)
    a.disconnect(there)
    assert quiet(a, 0.3) == []
    a.close()
    b.close()
    assert _fds() == before


@pytest.mark.nightly
@pytest.mark.usefixtures("private_network")
def test_three_hundred_dead_or_foreign_endpoints_are_cheap(make: Make) -> None:
    """Unreachable ones with two secrets to try, and beside them those that hold another secret."""
    a = make(OLD, NEW)
    port = free_port()
    for number in range(300):
        a.connect(f"tcp://127.1.{number // 200}.{1 + number % 200}:{port}")
    quiet(a, 15.0)  # until the back-off has reached its 5 s
    cpu_s, start_s = time.process_time(), time.monotonic()
    assert quiet(a, max(10, scaled(10))) == []
    percent = 100 * (time.process_time() - cpu_s) / (time.monotonic() - start_s)
    print(f"300 unreachable endpoints, two secrets: {percent:.2f} % CPU")
    assert percent < 2.0
    assert a.stats["handshakes_failed"] == 0
    foreign = [make(OTHER) for _ in range(30)]
    for b in foreign:
        a.connect(b.bind(ANY))
    quiet(a, 15.0)
    before, cpu_s, start_s = a.stats["handshakes_failed"], time.process_time(), time.monotonic()
    quiet(a, max(10, scaled(10)))
    # The handshakes are the cost. Their CPU time depends on the machine, but not their rate.
    per_s = (a.stats["handshakes_failed"] - before) / (time.monotonic() - start_s) / len(foreign)
    print(f"an endpoint with another secret: {per_s:.2f} handshakes a second")
    assert 0 < per_s < 0.7, "two secrets every 5 s"
    assert time.process_time() - cpu_s < (time.monotonic() - start_s) / 5, "a thread spins"
