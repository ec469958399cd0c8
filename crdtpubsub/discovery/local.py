"""How the nodes of one user on one host find each other: a directory nobody else can enter.

    $XDG_RUNTIME_DIR/crdtpubsub  or  /tmp/crdtpubsub-<uid>      0700, ours
        <hash of the cluster's name>/                           0700, ours
            <random>.sock                                       where a node listens
            <random>.sock.lock                                  held (flock) as long as it lives

A node listens first and looks around then, so of two that start at the same time one at least
sees the other; the other hears of it by its HELLO. A lock that can be taken belongs to a process
that is gone, however it ended: who finds it removes its files. Files are only a hint whom to dial:
what is wrong here costs a dial, and is looked at again.

`CRDTPUBSUB_RUNTIME_DIR` takes the place of `XDG_RUNTIME_DIR`, for us alone: who sets it means it.
A runtime directory that others may write to, or this user may not, is passed over: WSL2 makes such
ones. Processes without the variable go to /tmp, too, and so all of the user meet there.

System services and cron jobs have no such variable, and login sessions do. So a node in one of
these two places looks for others in the other one, too: a command in a shell reaches the service.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import time
from collections.abc import Mapping
from hashlib import blake2b
from pathlib import Path
from typing import Final

from crdtpubsub.errors import ConfigError
from crdtpubsub.native import socket

__all__ = ["PATH_BYTES_MAX", "RUNTIME_DIR", "Rendezvous"]

RUNTIME_DIR: Final = "CRDTPUBSUB_RUNTIME_DIR"
"""The variable that names a directory in which only those meet who have the same."""

PATH_BYTES_MAX: Final = 107
"""Of the path of a unix socket on Linux; `transport/base.py:is_endpoint` says the same."""

LOCK_SUFFIX: Final = ".lock"
"""As `transport/ipc.py:PathLock` has it."""

KEPT_SUFFIX: Final = ".kept"
"""As `transport/listeners.py:SocketFile` has it."""

ORPHAN_AFTER_S: Final = 60.0
"""A lock without a socket: its node is about to listen, or died on the way there."""

_NAME: Final = "crdtpubsub"

_SHARED_TMP: Final = "/tmp"  # noqa: S108 - not TMPDIR, which may differ from shell to shell

_SESSIONS: Final = "/run/user"
"""Where systemd makes the runtime directories of login sessions, by user id."""


class Rendezvous:
    """One node's place among those of its user and its cluster. Blocks for file access only."""

    def __init__(self, cluster: str) -> None:
        """Choose a place; nothing is touched before `prepare`.

        Raises:
            ConfigError: the path would be too long for a unix socket.
        """
        self.base = _base(os.environ)
        self._directory = self.base / blake2b(cluster.encode(), digest_size=8).hexdigest()
        self._elsewhere = _elsewhere(os.environ, self.base)
        self._path = self._directory / f"{os.urandom(6).hex()}.sock"
        if len(os.fsencode(self._path)) > PATH_BYTES_MAX:
            raise ConfigError(
                f"Node() without bind listens on {self._path}, which is longer than the "
                f"{PATH_BYTES_MAX} bytes that a unix socket allows; set XDG_RUNTIME_DIR to a "
                "directory of yours with a shorter path, the same for all nodes, or pass "
                "bind='tcp://127.0.0.1:*'"
            )

    @property
    def endpoint(self) -> str:
        """Where this node listens."""
        return f"ipc://{self._path}"

    def prepare(self) -> None:
        """Make the directories, if they are not there, and see that they are ours alone.

        Raises:
            ConfigError: they are not, or cannot be made; the message says what to do.
        """
        _check_parent(self.base.parent)
        _own(self.base)
        _own(self._directory)

    def others(self) -> tuple[str, ...]:
        """Where the others listen, by directory. Files of those that are gone are removed."""
        found = _living(self._directory, but=self._path)
        if self._elsewhere is not None and _is_ours(self._elsewhere):
            found += _living(self._elsewhere / self._directory.name)
        return tuple(f"ipc://{path}" for path in found)

    def clean_up(self) -> None:
        """Remove what is left of other clusters, of which no node may ever start again."""
        with contextlib.suppress(OSError):
            for directory in self.base.iterdir():
                if directory != self._directory and not _living(directory):
                    with contextlib.suppress(OSError):  # not empty: somebody begins to listen
                        directory.rmdir()

    def leave(self) -> None:
        """This node listens no more: the last one takes the directory along."""
        with contextlib.suppress(OSError):
            self._directory.rmdir()


def _base(environ: Mapping[str, str]) -> Path:
    """The runtime directory of a login session, if it is safe for us; else one in /tmp."""
    if given := environ.get(RUNTIME_DIR, ""):
        return Path(given, _NAME).absolute()
    given = environ.get("XDG_RUNTIME_DIR", "")
    if given.startswith("/") and _is_safe(Path(given)):
        return Path(given, _NAME)
    return _in_tmp()


def _in_tmp() -> Path:
    return Path(_SHARED_TMP, f"{_NAME}-{os.geteuid()}")


def _elsewhere(environ: Mapping[str, str], base: Path) -> Path | None:
    """Where else nodes of this user may be that were told no place of their own."""
    of_session = Path(_SESSIONS, str(os.geteuid()), _NAME)
    if environ.get(RUNTIME_DIR) or base not in {of_session, _in_tmp()}:
        return None
    return _in_tmp() if base == of_session else of_session


def _is_ours(directory: Path) -> bool:
    """Whether it is there, and of this user and for no other, as `_own` makes it."""
    try:
        found = directory.lstat()
    except OSError:
        return False
    ours = stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
    return ours and not found.st_mode & 0o077


def _is_safe(directory: Path) -> bool:
    """Whether it is this user's, no other may rename what is in it, and ours can be there."""
    try:
        found = directory.stat()
        # After `su` it may be another user's: that one is no place for us.
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
            return False
        if _others_rename(found.st_mode):
            return False
        return os.access(directory, os.W_OK | os.X_OK) or Path(directory, _NAME).exists()
    except OSError:
        return False


def _others_rename(mode: int) -> bool:
    """Whether others may rename what is in a directory of that mode."""
    return bool(mode & (stat.S_IWGRP | stat.S_IWOTH)) and not mode & stat.S_ISVTX


def _check_parent(parent: Path) -> None:
    """Where anybody may rename our directory away, checking it is worth nothing."""
    try:
        found = parent.stat()
    except OSError as error:
        raise ConfigError(_complaint(parent, error.strerror or str(error))) from error
    if _others_rename(found.st_mode):
        raise ConfigError(
            _complaint(parent, "other users may rename its files (it has no sticky bit)")
        )
    if found.st_uid not in (0, os.geteuid()):
        raise ConfigError(_complaint(parent, f"it belongs to user {found.st_uid}"))


def _own(directory: Path) -> None:
    """Make it, or see that it is a directory, no link to one, of this user and for no other."""
    try:
        with contextlib.suppress(FileExistsError):
            directory.mkdir(mode=0o700)
        found = directory.lstat()
    except OSError as error:
        raise ConfigError(_complaint(directory, error.strerror or str(error))) from error
    if stat.S_ISLNK(found.st_mode):
        raise ConfigError(_complaint(directory, "it is a symbolic link"))
    if not stat.S_ISDIR(found.st_mode):
        raise ConfigError(_complaint(directory, "it is not a directory"))
    if found.st_uid != os.geteuid():
        raise ConfigError(
            _complaint(directory, f"it belongs to user {found.st_uid}, not to {os.geteuid()}")
        )
    if found.st_mode & 0o077:
        raise ConfigError(
            _complaint(directory, f"other users have access; run `chmod 700 {directory}`")
        )


def _complaint(path: Path, why: str) -> str:
    return (
        f"Node() without bind finds the other nodes of this user through {path}, which cannot be "
        f"used: {why}; set XDG_RUNTIME_DIR to a directory that only you may write to, the same for "
        "all nodes, or pass bind='tcp://127.0.0.1:*' and seeds"
    )


def _living(directory: Path, but: Path | None = None) -> list[Path]:
    """The sockets of nodes that live, sorted. Files of those that are gone are removed."""
    found = []
    try:
        names = sorted(path.name for path in directory.iterdir())
    except OSError:
        return []
    there = set(names)
    for name in names:
        path = directory / name
        if name.endswith(".sock") and path != but:
            if _node_ids(path):
                found.append(path)
        elif name.endswith(LOCK_SUFFIX) and name.removesuffix(LOCK_SUFFIX) not in there:
            _remove_orphan(path)
    return found


def _node_ids(path: Path) -> bool:
    """Whether the node that listens there lives; if not, nothing of it is left behind."""
    lock = Path(f"{path}{LOCK_SUFFIX}")
    try:
        fd = os.open(lock, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    except FileNotFoundError:  # removed by somebody who cleans up: the socket knows
        if _answers(path):
            return True
        _unlink(path)
        return False
    except OSError:  # no open files left, say: no reason to take anybody for dead
        return True
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        found = os.fstat(fd)
        if os.path.samestat(found, lock.stat()):  # else it was made anew meanwhile
            if not found.st_size and _answers(path):  # who lives is about to hold it, again
                return True
            _unlink(path)
            _unlink(Path(f"{path}{KEPT_SUFFIX}"))
            _unlink(lock)
            return False
    except OSError:  # held
        pass
    finally:
        os.close(fd)
    return True


def _answers(path: Path) -> bool:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.setblocking(False)
            return probe.connect_ex(str(path)) not in (errno.ECONNREFUSED, errno.ENOENT)
    except OSError:  # no open files left, say: no reason to take anybody for dead
        return True


def _remove_orphan(lock: Path) -> None:
    try:
        if time.time() - lock.stat().st_mtime < ORPHAN_AFTER_S:
            return
        fd = os.open(lock, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    except OSError:
        return
    try:
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            lock.unlink()
    finally:
        os.close(fd)


def _unlink(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
