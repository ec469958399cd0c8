"""End-to-end encryption: libsodium's XChaCha20-Poly1305, with a random nonce for each message.

    SEALED | nonce | encrypted(sender, counter, message)

`SEALED` is two bytes that mark the message as encrypted. `sender` is a random id, and `counter`
counts its messages. The *subject*, the broker's channel, is authenticated too, so a message cannot
be copied to another subject.

A receiver accepts only rising counters of a sender, so a replayed message is dropped. An overtaken
message is dropped too, and the engine resends its content:

    received   counters 1, 3, 2, 3
    accepted   counters 1, 3
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from struct import Struct
from typing import Final

from nacl.exceptions import CryptoError
from nacl.secret import Aead

from crdtpubsub._transport.broker.roster import SEALED

SENDERS_MAX: Final = 16_384
"""The most senders whose counters are kept per subject. The longest idle is evicted first."""

_STAMP: Final = Struct(">16sQ")  # the sender and the counter
_SEALED_BYTES_MIN: Final = len(SEALED) + Aead.NONCE_SIZE + _STAMP.size + Aead.MACBYTES


class Seal:
    """Encrypts with the first key, and decrypts with any, which allows key rotation."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._boxes = [Aead(key) for key in keys]
        self._sender = os.urandom(16)
        self._counter = 0
        self._counters: dict[str, dict[bytes, int]] = {}  # subject -> sender -> its last counter

    def encrypt(self, subject: str, message: bytes) -> bytes:
        self._counter += 1
        stamp = _STAMP.pack(self._sender, self._counter)
        return SEALED + self._boxes[0].encrypt(stamp + message, subject.encode())

    def decrypt(self, subject: str, data: bytes) -> bytes | None:
        """Return the message; b"" if it is a replay, and None if no key fits."""
        if not data.startswith(SEALED) or len(data) < _SEALED_BYTES_MIN:
            return None
        encrypted = data.removeprefix(SEALED)
        for box in self._boxes:
            with suppress(CryptoError):
                return self._unless_replayed(subject, box.decrypt(encrypted, subject.encode()))
        return None

    def _unless_replayed(self, subject: str, plain: bytes) -> bytes:
        sender, counter = _STAMP.unpack_from(plain)
        counters = self._counters.setdefault(subject, {})
        if counter <= counters.get(sender, 0):
            return b""
        counters.pop(sender, None)  # so that the sender moves to the end, and is evicted last
        counters[sender] = counter
        if len(counters) > SENDERS_MAX:
            del counters[next(iter(counters))]
        return plain[_STAMP.size :]
