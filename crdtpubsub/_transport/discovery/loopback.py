"""Discovery among the nodes of one user on a system without `ipc://`, which is Windows.

    %LOCALAPPDATA%/crdtpubsub/              private to this user
        key                                 the secret of the nodes that are given none
        <hash of the cluster's name>/
            <port>-<random>.port            open while the node runs; it names the cluster,
                                            and in a second line its virtual environment

A node listens on a free port of 127.0.0.1. Every user of the machine can connect to it, so the
node requires a secret. If it was given none, it uses the key of `_transport/user_key.py`.

A node's `.port` file is its *entry*. A node listens and creates its entry before it scans the
directory, so of two nodes that start together, at least one sees the other. Windows deletes no file
that is open, so an entry that can be deleted belongs to a dead process. A node also keeps the key
open: if the key were deleted, the next node would create a different one.
"""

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

_ENTRY: Final = re.compile(r"(?P<port>[0-9]{1,5})-[0-9a-f]+\.port")


class LoopbackRendezvous:
    """One node's entry in the directory of its user and cluster.

    It has the interface of `LocalEntry`, which serves the other systems. The node calls `prepare`,
    binds `endpoint`, calls `announce`, polls `others`, and at last calls `leave`.
    """

    endpoint: Final = "tcp://127.0.0.1:*"
    expects_more: Final = False  # no scan can miss a running node, whose entry cannot be deleted

    def __init__(self, cluster: str, *, key: Path | None = None) -> None:
        """`key` is the file of the user key, if the node uses it."""
        self.cluster = cluster
        self.base = Path(runtime_dir() or system.state_home(), "crdtpubsub").absolute()
        self._directory = self.base / directory_name(cluster)
        self._key = key
        self._entry: Path | None = None
        self._open_files = contextlib.ExitStack()  # the entry and the key, while the node runs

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
        _, _, port = bound.rpartition(":")
        path = self._directory / f"{port}-{os.urandom(6).hex()}.port"
        lines = f"{self.cluster}\n{environment}".rstrip("\n").encode()
        try:
            if self._entry is not None:  # only the environment has changed
                self._entry.write_bytes(lines)
                return
            if self._key is not None:
                self._open_files.enter_context(self._key.open("rb", buffering=0))
            entry = self._open_files.enter_context(path.open("xb", buffering=0))
            entry.write(lines)
        except OSError as error:
            raise unusable(self.base, error) from error
        self._entry = path

    def others(self) -> tuple[str, ...]:
        """Return the endpoints of the other running nodes, and remove the files of dead ones."""
        entries = _sweep_entries(self._directory)
        return tuple(endpoint for path, endpoint in entries if path != self._entry)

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
