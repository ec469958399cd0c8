"""What a reader gets: entries, and perhaps an error."""

from dataclasses import dataclass
from typing import Any, Literal

from crdtpubsub import CrdtPubSubError

Reason = Literal["bad_cursor", "busy", "failed", "lost", "not_found", "replaced", "trimmed"]


@dataclass(slots=True)  # each reader gets its own, and a frozen one is slow to create
class Entry:
    """One item of a stream.

    Attributes:
        id: the cursor for `Streams.read(after=...)`: short, opaque, and safe in a URL or header.
        data: what the writer appended. Tuples arrive as lists.
    """

    id: str
    data: Any


class StreamError(CrdtPubSubError, RuntimeError):
    """A stream cannot be read to its end, or cannot be written.

    Attributes:
        reason: `failed`: the writer raised an exception. `lost`: it was killed, or is unreachable.
            `not_found`: the stream did not appear, or has expired. `trimmed`: the next entry was
            dropped at the size limit. `bad_cursor`: `after` is not the id of an entry. `replaced`:
            a later stream has this name. `busy`: the name has a writer already.
        cursor: with `trimmed`, pass this as `after` to read the remaining entries. Otherwise None.
    """

    def __init__(self, name: str, reason: Reason, text: str, cursor: str | None = None) -> None:
        super().__init__(f"stream {name!r}: {text}")
        self.reason: Reason = reason
        self.cursor = cursor
