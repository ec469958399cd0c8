"""Derives the CURVE keys of a cluster from one shared secret, and admits their holders.

    secret --scrypt--> 64 bytes = the server's secret key | the client's secret key

Any holder of the secret can compute both pairs, so there is nothing else to hand out. A node
listens with the server pair, dials with the client pair, and expects the server pair at the far
end. Two pairs and not one, so that a key is used in one role only; docs/security.md says the
rest (https://rfc.zeromq.org/spec/26/ is CurveZMQ).
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import zmq
from zmq.utils import z85

from crdtpubsub.errors import ConfigError
from crdtpubsub.transport.base import FRAME_BYTES_MAX
from crdtpubsub.transport.security import ADMITTED, DOMAIN, LATER, ZapRequest

__all__ = ["SECRETS_MAX", "SECRET_CHARS_MIN", "CurveSecurity", "SecretReadings", "check_secrets"]

SECRET_CHARS_MIN: Final = 16
"""Shorter secrets can be guessed offline from one recorded handshake."""

SECRETS_MAX: Final = 8
"""Rotation needs only two. Each secret is tried in turn at a new endpoint."""

SALT: Final = b"crdtpubsub/curve/1"
"""Keeps these keys apart from whatever else is derived from the same string."""

SCRYPT_N: Final = 2**14  # with r = 8: 16 MiB and about 50 ms for each guess, and once for us
KEY_BYTES: Final = 32

CURVE_BYTES: Final = 64
"""What CURVE adds to a frame (33 bytes), and ZeroMQ counts against its MAXMSGSIZE."""


@dataclass(frozen=True, slots=True)
class SecretReadings:
    """Two readings of one secret text, which versions parse differently. Both are validated."""

    earlier: tuple[str, ...] = field(repr=False)  # as earlier versions read it
    # The intended reading; its first is not in `earlier`.
    meant: tuple[str, ...] = field(repr=False)


class CurveSecurity:
    """Allows handshakes, in both directions, only with holders of one of the secrets.

    Holds keys, never a secret, and shows neither.
    """

    __slots__ = ("_admitted", "_keys", "_meant")

    def __init__(self, secrets: str | Sequence[str] | SecretReadings) -> None:
        """Derive the keys; about 50 ms for each secret.

        Args:
            secrets: listen with the first, dial with each in turn, admit holders of any. Of
                readings, the earlier ones come first: see `listen_as_meant`.

        Raises:
            ConfigError: no secret can be used as given, or this libzmq has no CURVE. The message
                shows nothing of a secret.
        """
        if isinstance(secrets, SecretReadings):
            checked = tuple(dict.fromkeys((*secrets.earlier, *secrets.meant)))
            meant = tuple(checked.index(secret) for secret in secrets.meant)
        else:
            checked, meant = check_secrets(secrets), ()
        if not zmq.has("curve"):
            raise ConfigError(
                "secret= needs a libzmq with CURVE, and this one was built without it; install a "
                "pyzmq wheel, which has it"
            )
        self._keys = tuple(_Keys(secret) for secret in checked)
        self._admitted = frozenset(keys.client_raw for keys in self._keys)
        self._meant = meant

    def __repr__(self) -> str:
        return f"CurveSecurity({len(self._keys)} secrets)"

    @property
    def keys(self) -> int:
        """See `Security`."""
        return len(self._keys)

    @property
    def meant(self) -> int:
        """The index of the listening key for the intended reading of the secret.

        0 if there is only one reading, or this node already listens with that key.
        """
        return self._meant[0] if self._meant else 0

    def listen_as_meant(self) -> None:
        """Move the keys of the intended reading to the front."""
        others = (n for n in range(len(self._keys)) if n not in self._meant)
        self._keys = tuple(self._keys[n] for n in (*self._meant, *others))
        self._meant = ()

    def prepare_inbound(self, socket: zmq.Socket[bytes]) -> None:
        """See `Security`."""
        keys = self._keys[0]
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.server_public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, keys.server_secret)
        socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX + CURVE_BYTES)

    def prepare_outbound(self, socket: zmq.Socket[bytes], key: int) -> None:
        """See `Security`."""
        keys = self._keys[key]
        socket.setsockopt(zmq.CURVE_SERVERKEY, keys.server_public)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.client_public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, keys.client_secret)

    def admit(self, request: ZapRequest) -> bytes:
        """See `Security`. The key a client shows is one it has proved to hold."""
        known = (
            request.domain == DOMAIN
            and request.mechanism == b"CURVE"
            and len(request.credentials) == 1
            and request.credentials[0] in self._admitted
        )
        return ADMITTED if known else LATER


class _Keys:
    """The two key pairs of one secret, as ZeroMQ wants them."""

    __slots__ = ("client_public", "client_raw", "client_secret", "server_public", "server_secret")

    def __init__(self, secret: str) -> None:
        encoded = secret.encode()
        try:
            derived = hashlib.scrypt(encoded, salt=SALT, n=SCRYPT_N, r=8, p=1, dklen=2 * KEY_BYTES)
        except (AttributeError, ValueError, MemoryError) as error:
            raise ConfigError(
                f"secret= needs scrypt from this Python's OpenSSL, which failed: {error}"
            ) from None
        self.server_secret = z85.encode(derived[:KEY_BYTES])
        self.server_public = zmq.curve_public(self.server_secret)
        self.client_secret = z85.encode(derived[KEY_BYTES:])
        self.client_public = zmq.curve_public(self.client_secret)
        self.client_raw = z85.decode(self.client_public)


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
    checked: dict[str, None] = {}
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
                f"{label} must not begin or end with white space; strip text that comes from a file"
            )
        if any("\ud800" <= character <= "\udfff" for character in secret):
            raise ConfigError(f"{label} must not contain a lone surrogate")
        checked[secret] = None
    return tuple(checked)
