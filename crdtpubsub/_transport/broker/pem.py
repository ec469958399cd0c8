"""Prepares PEM files for OpenSSL, which skips or rejects the blocks that an editor has changed.

A *block* is a certificate, a key or a revocation list, from its line `-----BEGIN CERTIFICATE-----`
to its END line. The words after BEGIN are its *kind*. An editor may indent a block, add empty lines
or a byte-order mark, or save it as UTF-16. `read_lines` undoes those changes.

The rule: OpenSSL judges the file. `loadable_path` rejects only a block without an end, and
`check_kinds` is called only to explain why OpenSSL has refused a file.
"""

import re
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from crdtpubsub._transport.broker.client import UnusableError
from crdtpubsub._transport.broker.files import check_file, file_error, read_lines

CLEANED_BYTES_MAX: Final = 16 * 1024 * 1024
"""OpenSSL gets a larger file as it is, such as a long revocation list."""

_BEGIN: Final = re.compile(r"^-----BEGIN (.*)-----$", re.MULTILINE)
_BLOCK: Final = re.compile(
    r"^-----BEGIN (.*)-----\n(?:(?!-----).*\n)*-----END \1-----$", re.MULTILINE
)


def loadable_path(option: str, path: str, copies: ExitStack) -> str:
    """Return `path`, or the path of a clean copy if OpenSSL would miss a block.

    `ssl` loads keys and revocation lists only from files. So the copy is in a private directory,
    which lasts until `copies` is closed.
    """
    try:
        text = _read_clean(option, path)
    except UnusableError:  # OpenSSL may still read it
        return path
    blocks = _blocks(text)
    if len(blocks) < len(_BEGIN.findall(text)):  # OpenSSL would silently drop the next block
        raise file_error(option, path, "a block is damaged: it has no END line of its own")
    with suppress(OSError):  # without a temporary directory, OpenSSL may still read the original
        original = Path(path).read_bytes().replace(b"\r\n", b"\n").decode("latin-1")
        if blocks and blocks != _blocks(original):
            copy = Path(copies.enter_context(TemporaryDirectory()), "clean.pem")
            copy.write_bytes("\n".join([*blocks, ""]).encode())
            return str(copy)
    return path


def check_kinds(option: str, path: str, kinds: Iterable[str]) -> None:
    """Explain a refusal of OpenSSL: raise `UnusableError` if the file lacks one of these blocks."""
    if check_file(option, path).size_bytes > CLEANED_BYTES_MAX:
        return
    found_kinds = _BEGIN.findall(_read_clean(option, path))
    for kind in kinds:
        if not any(found.endswith(kind) for found in found_kinds):
            raise file_error(option, path, f"it contains no {kind.lower()} in PEM format") from None


def _read_clean(option: str, path: str) -> str:
    text = read_lines(option, path, CLEANED_BYTES_MAX)
    # An empty line must follow the headers of an encrypted key, and `read_lines` has removed it.
    return re.sub(r"(?m)^DEK-Info:.*\n", r"\g<0>\n", text)


def _blocks(text: str) -> list[str]:
    return [match[0] for match in _BLOCK.finditer(text)]
