"""The *user key*, which keeps the other users of a host away from a node without a secret.

Every local user can connect to a loopback port or an abstract socket. So connections to those use
a random key as their secret, from a file that only this user can read. A socket file has
permissions instead: connections to one need no key, and are not encrypted.

    the node listens on              it admits                it dials a socket file   any other
    a socket file                    whoever can open it      without a key            with the key
    loopback or an abstract socket   the holders of the key   without a key            with the key

A node never falls back to dialling without the key: another user may have taken a peer's port.
"""

import contextlib
import os
import re
from functools import cached_property
from pathlib import Path
from typing import Final

from crdtpubsub._transport.discovery.local import runtime_dir
from crdtpubsub._transport.security import KEY_BYTES, CurveSecurity
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import sleep
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ConfigError

LOCK_WAIT_S: Final = 5.0
"""How long a node waits for another process that creates the key."""

_KEY: Final = re.compile(r"[0-9a-f]{64}")


class UserKey:
    """The key of one node. A node that only uses socket files never reads or creates the file."""

    def __init__(self) -> None:
        # Without `ipc://`, local discovery needs the key, and keeps it in its own directory.
        given = "" if system.HAS_IPC else runtime_dir()
        self.path: Final = Path(given or system.state_home(), "crdtpubsub", "key").absolute()

    @cached_property
    def security(self) -> CurveSecurity:
        """The key pairs. Raises `ConfigError` as `read` does."""
        return CurveSecurity(self.read(), is_random=True)

    def read(self) -> str:
        """Return the key, and create it if this user has none.

        Raises:
            ConfigError: the key or its directory is not private, or cannot be used.
        """
        try:
            if system.HAS_IPC:  # a new account has no ~/.local/state; Windows has its directory
                self.path.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            system.make_private_directory(self.path.parent)
            key = self._read_complete() or self._create()
        except OSError as error:
            raise self._unusable(error.strerror or str(error)) from error
        if not _KEY.fullmatch(key):
            raise self._unusable("it is damaged, and must be deleted")
        return key

    def _read_complete(self) -> str:
        """Return a finished key, or ''. This needs no lock, and works in a read-only home."""
        with contextlib.suppress(FileNotFoundError):
            key = system.read_private(self.path).decode(errors="replace")
            if _KEY.fullmatch(key):
                return key
        return ""

    def _create(self) -> str:
        with os.fdopen(system.open_private(self.path), "r+b") as file:
            _wait_for_lock(file.fileno())  # of two first processes, only one writes
            key = file.read()
            if not key:
                key = os.urandom(KEY_BYTES).hex().encode()
                file.write(key)
                file.flush()
                os.fsync(file.fileno())
        return key.decode(errors="replace")

    def _unusable(self, why: str) -> ConfigError:
        return ConfigError(
            f"a node without a secret keeps other users out with the key in {self.path}, which "
            f"cannot be used: {why}; set CRDTPUBSUB_SECRET for all nodes (`crdtpubsub keygen` "
            "prints a secret)"
        )


def _wait_for_lock(fd: int) -> None:
    until_s = monotonic() + LOCK_WAIT_S
    while True:
        try:
            system.lock_file(fd)
        except OSError:
            if monotonic() >= until_s:
                raise OSError("another process keeps it locked") from None
            sleep(0.005)
        else:
            return
