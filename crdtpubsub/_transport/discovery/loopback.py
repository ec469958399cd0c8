"""Discovery among the nodes of one user on a system without `ipc://`, which is Windows.

    %LOCALAPPDATA%/crdtpubsub/              private to this user
        key                                 the secret of the nodes that are given none
        <hash of the cluster's name>/
            <port>-<random>.port            open while the node runs; it names the cluster,
                                            and in a second line its virtual environment
            <port>-<random>.key.port        the same, for a node that uses the key

A node listens on a free port of 127.0.0.1. Every user of the machine can connect to it, so the
node requires a secret. If it was given none, it uses the *key*, which only this user can read.

A node's `.port` file is its *entry*. A node listens and creates its entry before it scans the
directory, so of two nodes that start together, at least one sees the other. Windows deletes no file
that is open, so an entry that can be deleted belongs to a dead process. A node also keeps the key
open: if the key were deleted, the next node would create a different one.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final

from crdtpubsub._transport.discovery.local import (
    directory_name,
    ensure_private,
    runtime_dir,
    unusable,
)
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import sleep
from crdtpubsub._util.settings import expand_home
from crdtpubsub._util.system import monotonic

KEY_BYTES: Final = 32

LOCK_WAIT_S: Final = 5.0
"""How long a node waits for another process that reads or writes the key."""

_ENTRY: Final = re.compile(r"(?P<port>[0-9]{1,5})-[0-9a-f]+(?:\.key)?\.port")
_USES_KEY: Final = ".key.port"


class LoopbackRendezvous:
    """One node's entry in the directory of its user and cluster.

    It has the interface of `LocalEntry`, which serves the other systems. The node calls `prepare`,
    binds `endpoint`, calls `announce`, polls `others`, and at last calls `leave`.
    """

    endpoint: Final = "tcp://127.0.0.1:*"
    expects_more: Final = False  # no scan can miss a running node, whose entry cannot be deleted

    def __init__(self, cluster: str, *, uses_key: bool = False) -> None:
        # The variables are CRDTPUBSUB_RUNTIME_DIR and LOCALAPPDATA.
        given = runtime_dir() or os.environ.get(system.RUNTIME_VARIABLE)
        # `Path.home` would raise for a user without a profile. That must not stop a node with
        # `bind`, which creates this object only to look for seeds that use the key.
        parent = given or expand_home("~/AppData/Local")
        self.cluster = cluster
        self.base = Path(parent, "crdtpubsub").absolute()
        self._directory = self.base / directory_name(cluster)
        self._key = self.base / "key"
        self._uses_key = uses_key
        self._entry: Path | None = None
        self._open_files = contextlib.ExitStack()  # the entry and the key, while the node runs

    def key(self) -> str:
        """Return the key of this user, and create it if this is the first node.

        Raises:
            ConfigError: the key or its directory is not private, or cannot be used.
        """
        ensure_private(self.base)
        try:
            with os.fdopen(system.open_private(self._key), "r+b") as file:
                _wait_for_lock(file.fileno())  # of two first processes, only one writes
                key = file.read()
                if not key:
                    key = os.urandom(KEY_BYTES).hex().encode()
                    file.write(key)
                    file.flush()
                    os.fsync(file.fileno())
        except OSError as error:
            raise unusable(self._key, error) from error
        if not re.fullmatch(b"[0-9a-f]{%d}" % (2 * KEY_BYTES), key):
            raise unusable(self._key, "it is damaged, and must be deleted")
        return key.decode()

    def prepare(self) -> None:
        """Create the directories if needed. Raise `ConfigError` unless they are private."""
        if self._entry is None:  # afterwards the open entry keeps them in place
            ensure_private(self.base)
            try:
                self._directory.mkdir(exist_ok=True)
            except OSError as error:
                raise unusable(self._directory, error) from error

    def announce(self, bound: str, environment: str = "") -> None:
        """Show the other nodes where this one listens. Raise `ConfigError` if that fails."""
        suffix = _USES_KEY if self._uses_key else ".port"
        _, _, port = bound.rpartition(":")
        path = self._directory / f"{port}-{os.urandom(6).hex()}{suffix}"
        try:
            if self._uses_key:
                self._open_files.enter_context(self._key.open("rb", buffering=0))
            entry = self._open_files.enter_context(path.open("xb", buffering=0))
            entry.write(f"{self.cluster}\n{environment}".rstrip("\n").encode())
        except OSError as error:
            raise unusable(self.base, error) from error
        self._entry = path

    def others(self) -> tuple[str, ...]:
        """Return the endpoints of the other running nodes, and remove the files of dead ones."""
        entries = _sweep_entries(self._directory)
        return tuple(endpoint for path, endpoint in entries if path != self._entry)

    def key_users(self) -> set[str]:
        """Return the endpoints of the running nodes that use the key."""
        entries = _sweep_entries(self._directory)
        return {endpoint for path, endpoint in entries if path.name.endswith(_USES_KEY)}

    def runs_without_its_file(self, _endpoint: str) -> bool:
        return False  # a port that refuses has no node

    def environment_of(self, endpoint: str) -> str:
        """Return another node's virtual environment, or '' if it has recorded none."""
        for path, its_endpoint in _sweep_entries(self._directory):
            if its_endpoint == endpoint:
                with contextlib.suppress(OSError, UnicodeError):
                    _cluster, _, environment = path.read_bytes().decode().partition("\n")
                    return environment
        return ""

    def describe(self, endpoint: str) -> str:
        """Return the endpoint as it is: the system's tools find a process by its port."""
        return endpoint

    def other_clusters(self) -> list[str]:
        """Return the names of the other clusters that have a running node."""
        found = set()
        for directory in set(self.base.glob("*/")) - {self._directory}:
            for path, _endpoint in _sweep_entries(directory):
                with contextlib.suppress(OSError, UnicodeError):
                    cluster, _, _environment = path.read_bytes().decode().partition("\n")
                    found.add(cluster)
        return sorted(found - {""})  # a node that starts has not written the name yet

    def leave(self) -> None:
        """Remove this node's entry. The directory stays: a node that starts may need it."""
        self._open_files.close()
        if self._entry is not None:
            with contextlib.suppress(OSError):  # another process reads it; the next scan removes it
                self._entry.unlink()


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


def _sweep_entries(directory: Path) -> list[tuple[Path, str]]:
    """Return the entries of running nodes with their endpoints, and remove the others."""
    try:
        paths = sorted(directory.iterdir())
    except OSError:
        return []
    found = []
    for path in paths:
        if (entry := _ENTRY.fullmatch(path.name)) is not None:
            try:
                path.unlink(missing_ok=True)
            except OSError:  # its node has it open
                found.append((path, f"tcp://127.0.0.1:{entry['port']}"))
    return found
