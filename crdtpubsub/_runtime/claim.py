"""A node's claim on the saved jobs that it has taken up: a file that it keeps locked.

The lock ends with the process. The file is also a journal of those jobs' runs, which a reader
appends to before it gets a job. So the next process knows which jobs were finished, and which one
may have killed this one. It is never synced: it has to outlast only the process.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from io import FileIO
from pathlib import Path
from struct import Struct
from typing import Final
from weakref import WeakSet

from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import after_fork_in_child

FINISHED: Final = 255

_ENTRY: Final = Struct("<qB")
"""A job's id; and `FINISHED`, or its failures if the process ends now. Its last entry counts.

The id is signed, as in SQLite, so that even a damaged entry can be looked up there.
"""


class Claim:
    def __init__(self) -> None:
        self.name: Final = os.urandom(8).hex()
        self.ids: Final[set[int]] = set()  # of the unfinished jobs; read without a lock
        self._file: FileIO | None = None

    def hold(self, directory: Path) -> None:
        """Create and lock the file in this directory, unless that was done. Raises `OSError`."""
        if self._file is not None and (directory / self.name).exists():
            return
        directory.mkdir(mode=0o700, exist_ok=True)
        file = FileIO(system.open_private(directory / self.name), "r+")
        try:
            system.lock_file(file.fileno())
        except OSError:
            file.close()
            raise
        if self._file is not None:  # it was deleted
            self._file.close()
        self._file = file
        _held.add(self)

    def note(self, entries: Iterable[tuple[int, int]]) -> None:
        """Append to the journal. Never call this under the node's lock."""
        data = b"".join([_ENTRY.pack(*entry) for entry in entries if entry[0] in self.ids])
        if data and self._file is not None:
            with suppress(OSError, ValueError):  # the disk is full, or the node has just closed
                if torn_bytes := self._file.write(data) % _ENTRY.size:
                    self._file.seek(-torn_bytes, os.SEEK_CUR)  # the next entry overwrites them

    def end(self) -> None:
        """Unlock the file. The next node that reads it deletes it."""
        self.ids.clear()
        if self._file is not None:
            self._file.close()


def journal_if_ended(path: Path) -> dict[int, int] | None:
    """Return the last entry of each job, or None if the claim is still held."""
    with FileIO(system.open_private(path), "r+") as file:
        try:
            system.lock_file(file.fileno())
        except OSError:
            return None
        data = file.readall()
    return dict(_ENTRY.iter_unpack(data[: len(data) - len(data) % _ENTRY.size]))


_held: Final = WeakSet[Claim]()


def _end_in_child() -> None:
    while _held:  # or the child would keep the locks after its parent has ended
        with suppress(OSError):
            _held.pop().end()


after_fork_in_child(_end_in_child)
