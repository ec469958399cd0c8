"""Reads the files that the options of a broker's URL name: passwords, credentials, certificates.

A file may be as an editor has saved it: in UTF-16, with a byte-order mark, or with stray white
space. `encoding_of` detects the encoding, and `trim` strips white space and invisible characters.

The rule: an error names the option, the path and the cause, and never shows the content.
"""

import re
from pathlib import Path
from stat import S_ISDIR, S_ISREG
from typing import Final, NamedTuple

from crdtpubsub._transport.broker.causes import PLUS_ADVICE
from crdtpubsub._transport.broker.client import UnusableError
from crdtpubsub._util.text import encoding_of, trim

LOGIN_BYTES_MAX: Final = 256 * 1024
"""The size limit of a password file or a `.creds` file."""

_MAYBE_SECRET: Final = re.compile(r"-----|\AeyJ|\A[A-Za-z0-9 =]{24,}\Z")
"""A key, a token or a password that was given instead of a path."""
_CREDENTIALS: Final = {
    "NATS USER JWT": r"[\w=-]+\.[\w=-]+\.[\w=-]+",
    "USER NKEY SEED": r"SU[A-D][A-Z2-7]{55}",
}
"""The blocks of a `.creds` file: the title of each, and the pattern of its content."""


class FileVersion(NamedTuple):
    """Changes with the content of a file."""

    inode: int
    modified_ns: int
    size_bytes: int


def file_error(option: str, path: str, cause: str) -> UnusableError:
    return UnusableError(f"cannot read {option}={path!r}: {cause}")


def check_file(option: str, path: str) -> FileVersion:
    """Check that the file can be read, and return its version."""
    try:
        status = Path(path).stat()
    except (OSError, ValueError) as error:
        cause = getattr(error, "strerror", None) or "it is not a path"
        if _MAYBE_SECRET.search(path):
            raise file_error(option, "***", "it must be the path of a file") from None
        if " " in path:  # the URL may have had a +, which is decoded as a space
            cause = f"{cause}; {PLUS_ADVICE}"
        raise file_error(option, path, cause) from None
    if not S_ISREG(status.st_mode):  # a pipe could block for ever
        cause = "it is a directory" if S_ISDIR(status.st_mode) else "it is not a regular file"
        raise file_error(option, path, cause)
    try:
        Path(path).open("rb").close()  # `os.access` would ignore the capabilities of the process
    except OSError as error:
        raise file_error(option, path, str(error.strerror)) from None
    return FileVersion(status.st_ino, status.st_mtime_ns, status.st_size)


def _read_text(option: str, path: str, errors: str, bytes_max: int = LOGIN_BYTES_MAX) -> str:
    if check_file(option, path).size_bytes > bytes_max:
        raise file_error(option, path, f"it is larger than {bytes_max:,} bytes")
    try:
        data = Path(path).read_bytes()
        text = trim(data.decode(encoding_of(data), errors))
    except OSError as error:
        raise file_error(option, path, str(error.strerror)) from None
    except UnicodeDecodeError:
        raise file_error(option, path, "it is not text in UTF-8 or UTF-16") from None
    if not text:
        raise file_error(option, path, "it is empty")
    return text


def read_lines(option: str, path: str, bytes_max: int = LOGIN_BYTES_MAX) -> str:
    """Return the text with Unix line ends, without empty lines or white space around a line."""
    text = _read_text(option, path, "replace", bytes_max)  # a comment may have any encoding
    lines = [trim(line) for line in text.splitlines() if line]
    return "\n".join([line for line in lines if line]) + "\n"


def read_password(path: str) -> str:
    """Return all but the white space around the text: a password may contain quotes, # or =."""
    password = _read_text("password_file", path, "strict")
    if "\0" in password:  # UTF-16 that `encoding_of` has not recognised
        raise file_error("password_file", path, "it contains a zero byte; save it as UTF-8")
    if "-----BEGIN " in password and "\n" in password:
        raise file_error("password_file", path, "it contains a key or certificate, not a password")
    return password


def read_credentials(path: str) -> str:
    """Return a NATS `.creds` file in the only form that nats-py reads."""
    text = read_lines("user_credentials", path)
    blocks = []
    for title, pattern in _CREDENTIALS.items():
        found = re.search(rf"BEGIN {title}[ -]*\n(?P<content>{pattern})\n", text, re.ASCII)
        if not found:
            cause = f"it has no valid {title}; create the file with `nsc generate creds`"
            raise file_error("user_credentials", path, cause)
        blocks.append(f"-----BEGIN {title}-----\n{found['content']}\n")
    return "".join(blocks)
