"""One node's pipe and its page of shared memory, as its reader and its writers hold them.

    bytes of the page   meaning
    0                   the *flag*: the pipe may have entries
    1                   the reader has entries that it has not merged yet
    8 to 15             the generation
    from 16             the nonces of probes

A writer writes, and then sets the flag. The reader clears the flag, and then reads. Both system
calls take the pipe's mutex in the kernel. So if the read misses an entry, the clearing precedes
that write, which precedes the setting, on any processor: no entry is left without its flag.
"""

import mmap
import os
import sys
from typing import Final

from crdtpubsub._transport import fork
from crdtpubsub._util.concurrency.native import close

PAGE_BYTES: Final = 4096

_FLAG_BYTE: Final = 0
_MERGING_BYTE: Final = 1
_MERGING_WITHOUT_FLAG: Final = int.from_bytes(b"\0\1", sys.byteorder)
_GENERATION_WORD: Final = 1
_FIRST_NONCE_WORD: Final = 2
_NONCE_WORDS: Final = PAGE_BYTES // 8 - _FIRST_NONCE_WORD
_READ_BYTES: Final = 65_536


class Pipe:
    """Owns `fd`, which is open for reading and writing, so that no write raises SIGPIPE."""

    def __init__(self, fd: int, page_fd: int) -> None:
        self._page = memoryview(mmap.mmap(page_fd, PAGE_BYTES))
        self._words = self._page.cast("Q")
        self.unread = self._page.cast("H")
        """Its first item has both bytes, so that one load tells whether a merge is due."""
        self.fd = fd
        fork.owned_by_python(fd)
        self._unmerged: list[bytes] = []

    def close(self) -> None:
        """Close the pipe. The page ends with its last view, which a caller may still hold."""
        close(self.fd)
        self.fd = -1
        self._page = memoryview(bytearray(PAGE_BYTES))
        self._words = self._page.cast("Q")
        self.unread = self._page.cast("H")

    def set_flag(self) -> None:
        self._page[_FLAG_BYTE] = 1

    # ---------------------------------------------------------------- writers

    def write(self, entry: bytes, generation: int) -> bool:
        if self._words[_GENERATION_WORD] != generation:
            return False
        try:
            os.write(self.fd, entry)
        except OSError as error:
            if error.errno is None:  # a signal handler's `TimeoutError`
                raise
            return False
        self._page[_FLAG_BYTE] = 1
        return True

    def write_probe(self, entry: bytes, nonce: int) -> bool:
        self._words[_word_of(nonce)] = nonce
        return self.write(entry, self._words[_GENERATION_WORD])

    # ---------------------------------------------------------------- the reader

    def shows_nonce(self, nonce: int) -> bool:
        return self._words[_word_of(nonce)] == nonce

    def set_generation(self, generation: int) -> None:
        self._words[_GENERATION_WORD] = generation

    def read(self) -> bytes:
        """Return all entries since the last `on_merged`, so that an interrupt loses none."""
        self.unread[0] = _MERGING_WITHOUT_FLAG  # one store: no thread finds both bytes clear
        try:
            while True:
                # With `map`, no interrupt can come between the read and the store.
                self._unmerged += map(os.read, (self.fd,), (_READ_BYTES,), strict=False)
                if len(self._unmerged[-1]) < _READ_BYTES:
                    break
        except BlockingIOError:
            pass
        return b"".join(self._unmerged)

    def on_merged(self) -> None:
        self._unmerged = []
        self._page[_MERGING_BYTE] = 0


def _word_of(nonce: int) -> int:
    return _FIRST_NONCE_WORD + nonce % _NONCE_WORDS
