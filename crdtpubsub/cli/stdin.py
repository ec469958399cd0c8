"""Read standard input so that Ctrl-C still works."""

import asyncio
import codecs
import os
import re
from collections.abc import AsyncIterator
from concurrent.futures import Future
from threading import Thread
from typing import Final

from crdtpubsub import ConfigError, PayloadTooLargeError
from crdtpubsub._protocol.wire.limits import PAYLOAD_BYTES_MAX
from crdtpubsub._util import system
from crdtpubsub._util.text import encoding_of
from crdtpubsub.cli.output import notify

STDIN: Final = 0
READ_BYTES: Final = 65_536
DETECTION_BYTES: Final = 4
"""The encoding shows in this many bytes."""
LINE_END: Final = re.compile(rb"\r\n|\r|\n")


def invite(text: str) -> None:
    """Tell the user of a terminal that the command waits for input."""
    if os.isatty(STDIN):
        notify(text)


async def whole(limit_bytes: int) -> bytes:
    """Return all of standard input, or raise `PayloadTooLargeError` once it exceeds the limit."""
    read = bytearray()
    while part := await _read_chunk():
        read += part
        _check_size(read, limit_bytes)
    return bytes(read)


def _check_size(read: bytearray, limit_bytes: int) -> None:
    if len(read) > limit_bytes:
        what = "the payload read so far"
        raise PayloadTooLargeError(what=what, size_bytes=len(read), limit_bytes=limit_bytes)


async def lines(limit_bytes: int = PAYLOAD_BYTES_MAX) -> AsyncIterator[bytes]:
    """Yield the lines one by one, without their line ends: LF, CR LF or a bare CR.

    UTF-16 input is converted to UTF-8. A byte-order mark is removed from the start of every line,
    not only of the first, because the input may be several concatenated files.

    Raises:
        ConfigError: the input begins as UTF-16, but is not valid in that encoding.
        PayloadTooLargeError: an unfinished line exceeds `limit_bytes`.
    """
    rest = bytearray()  # the beginning of a line whose end has not arrived
    after_cr = False
    async for part in _as_utf8():
        if not part:
            continue
        # A line that ends with CR is yielded at once. If the next part begins with LF, that is
        # the second half of the same line end.
        *finished, unfinished = LINE_END.split(part.removeprefix(b"\n") if after_cr else part)
        after_cr = part.endswith(b"\r")
        for piece in finished:
            yield bytes(rest + piece).removeprefix(codecs.BOM_UTF8)
            rest.clear()
        rest += unfinished
        _check_size(rest, limit_bytes)
    rest = rest.removeprefix(codecs.BOM_UTF8)
    if rest:
        yield bytes(rest)


async def _as_utf8() -> AsyncIterator[bytes]:
    """Yield stdin in parts, as UTF-8. Its first bytes show whether it is UTF-8 or UTF-16."""
    part = await _read_chunk()
    while len(part) < DETECTION_BYTES and not LINE_END.search(part):  # a whole line does not wait
        more = await _read_chunk()
        if not more:
            break
        part += more
    encoding = encoding_of(part)
    if encoding.startswith("utf-8"):  # a line that is not text is published as bytes
        while part:
            yield part
            part = await _read_chunk()
        return
    # A lone surrogate would make the decoder fail for a whole part. `surrogatepass` lets it through
    # as invalid UTF-8, so that only its own line is affected.
    decoder = codecs.getincrementaldecoder(encoding)("surrogatepass")
    try:
        while part:
            yield decoder.decode(part).encode(errors="surrogatepass")
            part = await _read_chunk()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        raise ConfigError(f"stdin is not valid {encoding.upper()}: {error.reason}") from None


async def _read_chunk() -> bytes:
    """Return the next bytes of stdin, or no bytes at the end.

    A daemon thread reads, because at exit asyncio would wait for an executor thread until the user
    types a line. The thread bypasses `sys.stdin`, whose lock it would still hold at exit.
    """
    done = Future[bytes]()
    # A running future cannot be cancelled. So the thread can still set its result, without an
    # error, after the caller was cancelled.
    done.set_running_or_notify_cancel()

    def read() -> None:
        try:
            done.set_result(system.read_stdin(READ_BYTES))
        except (OSError, MemoryError) as error:
            done.set_exception(error)

    Thread(target=read, daemon=True, name="crdtpubsub-stdin").start()
    return await asyncio.wrap_future(done)
