"""Authentication on real sockets: each pair of configurations, and unauthorised connections."""

import contextlib
import socket
import threading
import time

import pytest
import zmq

from crdtpubsub._transport import FRAME_BYTES_MAX, Connected, Disconnected, FrameIn, HandshakeFailed
from crdtpubsub._transport.link import (
    HANDSHAKE_SUCCEEDED,
    RETRY_MAX_S,
    monitor_events,
    open_monitor,
)
from crdtpubsub._transport.options import INBOUND_OPTIONS
from tests.support.nodes import WAIT_S, wait_until
from tests.support.ports import free_port
from tests.transport.helpers import (
    ANY,
    STRANGE,
    Tap,
    assert_delivers,
    connect,
    endpoint_of,
    keys_of,
    poll_until,
    port_of,
    quiet,
    security_of,
)

pytestmark = pytest.mark.net

OLD = "old secret, long enough"
NEW = "new secret, long enough"
OTHER = "somebody else's secret"

NO_SECRET = []


def until_counted(counter, least, *polled):
    """Poll all until the first has counted so many."""
    deadline_s = time.monotonic() + WAIT_S
    while polled[0].stats[counter] < least:
        assert time.monotonic() < deadline_s, f"{counter}: {polled[0].stats[counter]}"
        for transport in polled:
            transport.poll(0.01)


def limit_handshakes(monkeypatch, seconds):
    """Set the time after which a listener closes a connection with an unfinished handshake."""
    options = (*INBOUND_OPTIONS, (zmq.HANDSHAKE_IVL, round(1000 * seconds)))
    monkeypatch.setattr("crdtpubsub._transport.zmq.INBOUND_OPTIONS", options)


# ---------------------------------------------------------------- holders


@pytest.mark.parametrize("scheme", ["tcp", "ipc"])
def test_nodes_with_one_secret_connect(scheme, make, tmp_path):
    a, b = make(NEW), make(NEW)
    there = connect(a, b.bind(ANY if scheme == "tcp" else f"ipc://{tmp_path}/node"))
    assert_delivers(a, b, there, b"hello")
    assert a.stats["handshakes_failed"] == b.stats["strangers_refused"] == 0


def test_longest_frame_fits_with_encryption(make):
    """ZeroMQ counts the encrypted bytes against its limit, and would drop the connection."""
    a, b = make(NEW), make(NEW)
    there = connect(a, b.bind(ANY))
    largest = bytes(FRAME_BYTES_MAX)
    assert_delivers(a, b, there, largest)
    assert quiet(a, 0.1) == []


def test_frames_are_encrypted_on_the_wire(make):
    a, b = make(NEW), make(NEW)
    with Tap(b.bind(ANY)) as tap:
        assert_delivers(a, b, connect(a, tap.endpoint), b"a word that stands out " * 100)
    assert len(tap.heard) > 2300
    assert b"CURVE" in tap.heard
    assert b"stands out" not in tap.heard


def test_tampered_frame_is_rejected(make):
    """libzmq closes or stalls that connection. The engine redials a stalled one."""
    a, b = make(NEW), make(NEW)
    with Tap(b.bind(ANY)) as tap:
        via = connect(a, tap.endpoint)
        assert_delivers(a, b, via, b"before")
        tap.forges = True
        assert a.try_send(via, b"forged")
        assert tap.has_forged.wait(WAIT_S)
        a.redial(via)
        poll_until(a, Disconnected(via), Connected(via))
        assert_delivers(a, b, via, b"after")


# ---------------------------------------------------------------- the matrix

ADMITTED_PAIRS = [  # the steps of a rotation, in both directions; and three secrets
    ([OLD], [OLD, NEW]),
    ([OLD, NEW], [OLD]),
    ([OLD, NEW], [NEW, OLD]),
    ([NEW, OLD], [NEW]),
    ([NEW], [OLD, OTHER, NEW]),
]


@pytest.mark.parametrize(("listens", "dials"), ADMITTED_PAIRS)
def test_one_shared_secret_of_several_is_enough(listens, dials, make):
    a, b = make(*dials), make(*listens)
    there = connect(a, b.bind(ANY))
    assert_delivers(a, b, there, b"in")
    failed = a.stats["handshakes_failed"]
    assert failed == dials.index(listens[0]), "in turn, and each at once"
    a.disconnect(there)
    connect(a, there)
    assert a.stats["handshakes_failed"] == failed, "it is remembered which"


REFUSED_PAIRS = [
    (NO_SECRET, [NEW], "the other side uses no", "uses a secret"),
    ([NEW], NO_SECRET, "the other side uses a secret", "uses no secret"),
    ([NEW], [OLD, OTHER], "the secret differs", "wrong secret"),
    ([OLD, NEW], [NEW], "the secret differs", "wrong secret"),  # not yet: it listens with old
]


@pytest.mark.parametrize(("listens", "dials", "why", "why_there"), REFUSED_PAIRS)
def test_secret_mismatch_is_reported_with_its_reason(listens, dials, why, why_there, make):
    a, b = make(*dials), make(*listens)
    there = b.bind(ANY)
    a.connect(there)
    assert not a.try_send(there, b"let me in")
    seen = []
    seen_there = []
    deadline_s = time.monotonic() + WAIT_S
    # Of two mechanisms that differ, the slower reader may never get to see the other's.
    differ = not (listens and dials)

    def is_reported():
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


def test_refused_link_comes_up_when_the_peer_gets_the_secret(make):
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
    assert_delivers(a, b, there, b"at last")


# ---------------------------------------------------------------- strangers


def dial(endpoint, options):
    """Send a frame from a socket with these options. Return whether its handshake succeeded."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        for option, value in options.items():
            dealer.setsockopt(option, value)
        with open_monitor(context, dealer, zmq.EVENT_DISCONNECTED | HANDSHAKE_SUCCEEDED) as monitor:
            dealer.connect(endpoint)
            dealer.send(b"I am one of you", zmq.NOBLOCK)
            assert monitor.poll(round(WAIT_S * 1000)), "neither in nor out"
            event, _value = next(monitor_events(monitor))
            dealer.monitor(None, 0)
        is_admitted = event == HANDSHAKE_SUCCEEDED
        dealer.linger = round(WAIT_S * 1000) if is_admitted else 0
    return is_admitted


def curve(server, public, secret):
    return {zmq.CURVE_SERVERKEY: server, zmq.CURVE_PUBLICKEY: public, zmq.CURVE_SECRETKEY: secret}


STRANGERS = {
    "no keys": lambda keys: {},
    "password": lambda keys: {zmq.PLAIN_USERNAME: b"admin", zmq.PLAIN_PASSWORD: NEW.encode()},
    "random keys": lambda keys: curve(zmq.curve_keypair()[0], *zmq.curve_keypair()),
    "public key of the server": lambda keys: curve(keys.server_public, *zmq.curve_keypair()),
    "both public keys": lambda keys: curve(
        keys.server_public, keys.client_public, zmq.curve_keypair()[1]
    ),
    "key pair of the server": lambda keys: curve(  # a key is valid in one role only
        keys.server_public, keys.server_public, keys.server_secret
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("stranger", STRANGERS)
def test_stranger_without_the_secret_is_refused(stranger, make, monkeypatch):
    limit_handshakes(monkeypatch, 1.0)
    there = (b := make(NEW)).bind(ANY)
    assert not dial(there, STRANGERS[stranger](keys_of(NEW)))

    def is_counted():
        b.poll(0)
        return b.stats["strangers_refused"] + b.stats["strangers_broke_off"]

    wait_until(is_counted)
    a = make(NEW)
    assert_delivers(a, b, connect(a, there))
    assert b.stats["frames_in"] == 1


def test_stranger_with_the_secret_is_admitted(make):
    """The strangers above fail because they lack the secret, not because of how they connect."""
    b, keys = make(NEW), keys_of(NEW)
    assert dial(b.bind(ANY), curve(keys.server_public, keys.client_public, keys.client_secret))
    poll_until(b, FrameIn(b"I am one of you"))


@pytest.mark.parametrize("secrets", [NO_SECRET, [NEW]], ids=["plain", "secret"])
def test_other_protocols_are_disconnected(secrets, make, monkeypatch):
    limit_handshakes(monkeypatch, 600)  # so that no timeout closes them
    a, b = make(*secrets), make(*secrets)
    there = connect(a, b.bind(ANY))
    for request in STRANGE.values():
        with socket.create_connection(("127.0.0.1", port_of(there)), WAIT_S) as stranger:
            stranger.sendall(request)
            with contextlib.suppress(ConnectionResetError):
                while stranger.recv(4096):
                    pass
    quiet(b, 0.1)
    assert_delivers(a, b, there)
    assert (b.stats["frames_in"], quiet(a, 0.05)) == (1, [])


GREETINGS = {
    "zmtp 1.0": b"\x01\x00",
    "zmtp 2.0": b"\xff" + bytes(7) + b"\x01\x7f\x01\x05",
    "zmtp 3.0, no keys": b"\xff" + bytes(7) + b"\x01\x7f\x03\x00" + b"NULL".ljust(52, b"\0"),
}


@pytest.mark.parametrize("greeting", GREETINGS)
def test_listener_without_keys_gets_no_data(greeting, make):
    """A program that listens in the place of a node may ask for a link without encryption."""
    a = make(NEW)
    with socket.create_server(("127.0.0.1", 0)) as trap:
        there = endpoint_of(trap)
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

    def __init__(self, inner, error):
        self._inner = inner
        self.error = error
        self.thread = None  # in which it was last asked
        self.keys = inner.keys
        self.prepare_inbound = inner.prepare_inbound
        self.prepare_outbound = inner.prepare_outbound

    def admit(self, *request):
        self.thread = threading.current_thread()
        if self.error is not None:
            raise self.error
        return self._inner.admit(*request)


@pytest.mark.slow
def test_handshake_handler_fails_closed_on_an_error(make):
    wrong = Mistaken(security_of(NEW), ValueError("a bug of ours"))
    a, b = make(NEW), make(security=wrong)
    there = b.bind(ANY)
    a.connect(there)
    until_counted("handshakes_failed", 1, a, b)
    assert wrong.thread
    assert not a.try_send(there, b"in")
    wrong.error = None
    poll_until(a, Connected(there))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_dead_handshake_handler_fails_closed(make):
    wrong = Mistaken(security_of(NEW), None)
    early, a, late, b = make(NEW), make(NEW), make(NEW), make(security=wrong)
    there = connect(early, b.bind(ANY))
    wrong.error = SystemExit()  # ends a thread silently
    a.connect(there)
    wait_until(lambda: not wrong.thread.is_alive())
    late.connect(there)
    until_counted("handshakes_failed", 1, late, b)  # at the end of HANDSHAKE_IVL, 5 s
    assert not late.try_send(there, b"in")
    a.poll(0)
    assert not a.try_send(there, b"in")
    assert_delivers(early, b, there, b"still in")


def test_handshakes_do_not_need_a_poll(make):
    """The handler has its own thread, so a busy node admits peers."""
    a, c, busy = make(NEW), make(OTHER), make(NEW)
    there = busy.bind(ANY)
    c.connect(there)
    until_counted("handshakes_failed", 2, c)
    connect(a, there)
    assert not c.try_send(there, b"in")


# ---------------------------------------------------------------- cost


@pytest.mark.nightly
@pytest.mark.usefixtures("private_network")
def test_three_hundred_dead_or_foreign_endpoints_are_cheap(make):
    """Unreachable ones with two secrets to try, and beside them those that hold another secret."""
    a = make(OLD, NEW)
    port = free_port()
    for number in range(300):
        a.connect(f"tcp://127.1.{number // 200}.{1 + number % 200}:{port}")
    quiet(a, 15.0)  # until the back-off has reached its 5 s
    cpu_s, start_s = time.process_time(), time.monotonic()
    assert quiet(a, 10.0) == []
    percent = 100 * (time.process_time() - cpu_s) / (time.monotonic() - start_s)
    print(f"300 unreachable endpoints, two secrets: {percent:.2f} % CPU")
    assert percent < 2.0
    assert a.stats["handshakes_failed"] == 0
    foreign = [make(OTHER) for _ in range(30)]
    for b in foreign:
        a.connect(b.bind(ANY))
    quiet(a, 15.0)
    before, cpu_s, start_s = a.stats["handshakes_failed"], time.process_time(), time.monotonic()
    quiet(a, 10.0)
    # The handshakes are the cost. Their CPU time depends on the machine, but not their rate.
    per_s = (a.stats["handshakes_failed"] - before) / (time.monotonic() - start_s) / len(foreign)
    print(f"an endpoint with another secret: {per_s:.2f} handshakes a second")
    assert 0 < per_s < 0.7, "two secrets every 5 s"
    assert time.process_time() - cpu_s < (time.monotonic() - start_s) / 5, "a thread spins"
