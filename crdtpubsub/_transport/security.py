"""Decides which connections are admitted.

A listener without a secret admits any peer that speaks version 3 of ZMTP, ZeroMQ's protocol. With a
secret, or the key of `user_key.py` in its place, it admits only holders of that secret, through
CURVE, ZeroMQ's public-key handshake:

    secret --hash--> 64 bytes = the server's secret key | the client's secret key

Any holder of the secret can compute both pairs, so there is nothing else to hand out. A node
listens with the server pair, dials with the client pair, and expects the server pair at the far
end, so that a key has one role only. See docs/security.md and https://rfc.zeromq.org/spec/26/.

CURVE alone does not check which key a client has. For that, libzmq asks a *ZAP handler*
(https://rfc.zeromq.org/spec/27/), a socket in this process. The request names the *domain* of the
socket that asks. If the handler does not answer, the connection is not admitted.

A dialling socket must never ask the handler. If the peer hangs up, and the answer arrives while
that socket begins its next handshake, libzmq 4.3.5 aborts the process. With CURVE, only the
listening side asks. Without it both sides would, so a listener without a secret has no handler,
and a node that has one dials a socket file without a domain.

A node may have several secrets, for key rotation. It listens with the first, dials with each in
turn, and admits the holders of any.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final
from weakref import WeakSet

import zmq
from zmq.utils import z85

from crdtpubsub._transport.base import FRAME_BYTES_MAX
from crdtpubsub._util.concurrency.forks import after_fork_in_child
from crdtpubsub._util.concurrency.native import thread
from crdtpubsub._util.spelling import spelled
from crdtpubsub.errors import ConfigError

DOMAIN: Final = b"crdtpubsub"

# The status codes of the ZAP handler.
ADMITTED: Final = b"200"
LATER: Final = b"300"
"""Temporary failure: the peer redials. Used for unknown keys and for internal errors.

libzmq then closes the connection. It does so at once, unless the handler has answered very quickly:
in that case it waits until the handshake times out. The code 400, a permanent failure, is not used:
the peer's libzmq would never redial, although its `send` would go on accepting frames.
"""

_ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"
_WAKE_LINGER_MS: Final = 100
_ZAP_VERSION: Final = b"1.0"

SECRET_CHARS_MIN: Final = 16
"""Shorter secrets can be guessed offline from one recorded handshake."""

SECRETS_MAX: Final = 8
"""Rotation needs only two. Each secret is tried in turn at a new endpoint."""

SALT: Final = b"crdtpubsub/curve/1"
"""Keeps these keys apart from whatever else is derived from the same string."""

SCRYPT_N: Final = 2**14  # with r = 8: 16 MiB and about 50 ms per guess, and per secret at start
KEY_BYTES: Final = 32

CURVE_BYTES: Final = 64
"""What CURVE adds to a frame (33 bytes), and ZeroMQ counts against its MAXMSGSIZE."""


class NullSecurity:
    """No keys: every peer that speaks ZMTP 3 is admitted, and no other.

    Without a ZAP domain libzmq takes the bytes of any program (a browser, a web server) for those
    of a ZMTP 1.0 peer, hands them to the application and keeps the connection open. With a domain
    it closes such connections at once, and needs no handler for that.
    """

    keys: Final = 0

    def __init__(self, *, has_handler: bool = False) -> None:
        """`has_handler`: the context has a `ZapHandler`, which a dialling socket must not ask."""
        self._has_handler = has_handler

    def prepare_inbound(self, socket: zmq.Socket[bytes]) -> None:
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)

    def prepare_outbound(self, socket: zmq.Socket[bytes], key: int) -> None:  # noqa: ARG002
        if not self._has_handler:
            socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)


class ZapHandler:
    """Answers the handshakes of one context from a thread of its own.

    The thread ends with the context: `Context.term()` makes its `recv` fail, the thread closes its
    socket, and `term` returns. Call `join` after that.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], security: CurveSecurity) -> None:
        self._security = security
        # Bound before the first handshake can ask; handed over to the thread by `start`.
        self._socket = context.socket(zmq.REP)
        self._socket.linger = 0
        self._socket.bind(_ZAP_ENDPOINT)
        self._soon: list[Callable[[], object]] = []  # the functions of `call_soon`
        self._thread = thread(self._run, "crdtpubsub-zap")
        self._thread.start()
        _handlers.add(self)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Have the thread call `function`, unless the context is terminated.

        This serves to pause the thread before uWSGI forks. An empty request wakes the thread.
        """
        self._soon.append(function)
        with suppress(zmq.ZMQError), self._socket.context.socket(zmq.REQ) as waker:
            waker.linger = _WAKE_LINGER_MS
            waker.connect(_ZAP_ENDPOINT)
            waker.send(b"", zmq.NOBLOCK)

    def join(self) -> None:
        """Wait for the thread; the context must be terminated, or about to be."""
        self._thread.join()

    def _run(self) -> None:
        try:
            while True:
                self._socket.send_multipart(self._answer(self._socket.recv_multipart()))
                self._run_calls()
        except zmq.ZMQError:  # ContextTerminated; any other error ends all admissions
            pass
        finally:
            _handlers.discard(self)
            self._socket.close(linger=0)

    def _run_calls(self) -> None:
        while self._soon:
            function = self._soon.pop(0)
            function()

    def _answer(self, frames: list[bytes]) -> list[bytes]:
        try:
            _version, _id, domain, _address, _routing_id, mechanism, *credentials = frames
            status = self._security.admit(domain, mechanism, credentials)
        except Exception:  # noqa: BLE001 - the request of `call_soon`, or a bug: admit nobody
            status = LATER
        request_id = frames[1] if len(frames) > 1 else b""
        status_text = user_id = metadata = b""
        return [_ZAP_VERSION, request_id, status, status_text, user_id, metadata]


_handlers: Final = WeakSet[ZapHandler]()
after_fork_in_child(_handlers.clear)


def zap_handlers() -> list[ZapHandler]:
    """Return the handlers whose threads run in this process."""
    return list(_handlers)


class CurveSecurity:
    """Allows handshakes, in both directions, only with holders of one of the secrets.

    Holds keys, never a secret, and shows neither.
    """

    __slots__ = ("_admitted", "_keys")

    def __init__(self, secrets: str | Sequence[str], *, is_random: bool = False) -> None:
        """Derive the keys; about 50 ms for each secret.

        Args:
            secrets: listen with the first, dial with each in turn, admit holders of any.
            is_random: this library has drawn the secret, so the derivation may be fast.

        Raises:
            ConfigError: no secret can be used as given, or this libzmq has no CURVE. The message
                shows nothing of a secret.
        """
        checked = check_secrets(secrets)
        if not zmq.has("curve"):
            raise ConfigError(
                f"{spelled('secret')} needs a libzmq with CURVE, and this one was built without "
                "it; install a pyzmq wheel, which has it"
            )
        self._keys = tuple(_Keys(_derive(secret, is_random=is_random)) for secret in checked)
        self._admitted = frozenset(keys.client_raw for keys in self._keys)

    def __repr__(self) -> str:
        return f"CurveSecurity({len(self._keys)} secrets)"

    @property
    def keys(self) -> int:
        """The number of secrets. The `key` of `prepare_outbound` is an index below it."""
        return len(self._keys)

    def shares_a_secret_with(self, other: CurveSecurity) -> bool:
        return not self._admitted.isdisjoint(other._admitted)

    def fingerprints(self) -> list[str]:
        """Return a name for each secret. Guessing from it costs as much as from a handshake."""
        return [
            hashlib.blake2b(key=keys.server_secret, person=b"fingerprint/1").hexdigest()
            for keys in self._keys
        ]

    def broker_keys(self) -> list[bytes]:
        """Return a symmetric key for each secret."""
        server_secrets = [keys.server_secret for keys in self._keys]
        return [
            hashlib.blake2b(key=secret, digest_size=KEY_BYTES, person=b"broker/1").digest()
            for secret in server_secrets
        ]

    def prepare_inbound(self, socket: zmq.Socket[bytes]) -> None:
        keys = self._keys[0]
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.server_public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, keys.server_secret)
        socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX + CURVE_BYTES)

    def prepare_outbound(self, socket: zmq.Socket[bytes], key: int) -> None:
        keys = self._keys[key]
        socket.setsockopt(zmq.CURVE_SERVERKEY, keys.server_public)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.client_public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, keys.client_secret)

    def admit(self, domain: bytes, mechanism: bytes, credentials: Sequence[bytes]) -> bytes:
        """Admit a known client key. CURVE has already proved that the client holds that key."""
        is_known = len(credentials) == 1 and credentials[0] in self._admitted
        return ADMITTED if domain == DOMAIN and mechanism == b"CURVE" and is_known else LATER


Security = NullSecurity | CurveSecurity
"""Prepares a socket before it binds or dials. `keys` is the number of keys to dial with."""


class _Keys:
    """The two key pairs of one secret, as ZeroMQ wants them."""

    __slots__ = ("client_public", "client_raw", "client_secret", "server_public", "server_secret")

    def __init__(self, derived: bytes) -> None:
        self.server_secret = z85.encode(derived[:KEY_BYTES])
        self.server_public = zmq.curve_public(self.server_secret)
        self.client_secret = z85.encode(derived[KEY_BYTES:])
        self.client_public = zmq.curve_public(self.client_secret)
        self.client_raw = z85.decode(self.client_public)  # the form that the ZAP handler gets


_PLACEHOLDER: Final = re.compile(
    r"""
    \$\{[A-Z_]+\}  # anywhere in the secret
    | \A(\$\{.*\} | \$\(.*\) | \$[A-Z_]+ | %\w+% | \{\{.*\}\})\Z  # of a shell, cmd or a template
    """,
    re.VERBOSE,
)


def _derive(secret: str, *, is_random: bool) -> bytes:
    encoded = secret.encode()
    if is_random:  # 256 bits cannot be guessed, so a slow hash would add nothing
        return hashlib.blake2b(SALT, key=encoded, digest_size=2 * KEY_BYTES).digest()
    try:
        return hashlib.scrypt(encoded, salt=SALT, n=SCRYPT_N, r=8, p=1, dklen=2 * KEY_BYTES)
    except (AttributeError, ValueError, MemoryError) as error:
        raise ConfigError(
            f"{spelled('secret')} needs OpenSSL's scrypt, which failed: {error}"
        ) from None


def check_secrets(secrets: str | Sequence[str], source: str = "secret=") -> tuple[str, ...]:
    """Validate and deduplicate `secrets`. Errors name `source` and never show a secret."""
    unchecked: object = secrets
    if not isinstance(unchecked, str | list | tuple):
        raise ConfigError(
            f"{source} must be a str or a list of str, not {type(unchecked).__name__}; "
            "`crdtpubsub keygen` prints one"
        )
    given: Sequence[object] = (unchecked,) if isinstance(unchecked, str) else unchecked
    if not 0 < len(given) <= SECRETS_MAX:
        raise ConfigError(
            f"{source} must be a list of 1 to {SECRETS_MAX} secrets, got {len(given)}; pass None "
            "to use no secret"
        )
    checked: dict[str, None] = {}  # an ordered set
    for index, secret in enumerate(given):
        label = source if isinstance(secrets, str) else f"{source}, number {index + 1},"
        if not isinstance(secret, str):
            raise ConfigError(f"{label} must be a str, not {type(secret).__name__}")
        if len(secret) < SECRET_CHARS_MIN:
            raise ConfigError(
                f"{label} must have at least {SECRET_CHARS_MIN} characters, got {len(secret)}; "
                "`crdtpubsub keygen` prints a secret that cannot be guessed"
            )
        if secret != secret.strip():
            raise ConfigError(
                f"{label} must not begin or end with whitespace; strip a value that is read from a "
                "file"
            )
        if _PLACEHOLDER.search(secret):
            raise ConfigError(f"{label} contains a placeholder that was not expanded")
        if any("\ud800" <= character <= "\udfff" for character in secret):
            raise ConfigError(f"{label} must not contain a lone surrogate")
        checked[secret] = None
    return tuple(checked)
