"""Read the secrets of a cluster from a file, or from a variable.

Both hold only *keys*: 64 hexadecimal digits, as `crdtpubsub keygen` prints them. Any other text may
be public, such as a placeholder, a path or another setting, and is an error. Quotes, white space,
comments and `CRDTPUBSUB_SECRET=` around the keys are ignored. No message shows any of the text.
"""

import re
from pathlib import Path
from typing import Final

from crdtpubsub._transport.security import check_secrets
from crdtpubsub._util.settings import read_credentials_path
from crdtpubsub._util.text import encoding_of, trim, unquote
from crdtpubsub.errors import ConfigError, hide_credentials

Secrets = tuple[str, ...]

FILE_BYTES_MAX: Final = 64 * 1024
"""Size limit of a secret file."""

_KEY: Final = re.compile(r"[0-9A-Fa-f]{64}")
_ASSIGNMENT: Final = re.compile(r"\A(export\s+)?CRDTPUBSUB_SECRET\s*=")
_COMMENT: Final = re.compile(r"(\A|\s)#.*")
_MAYBE_SECRET: Final = re.compile(r"(?![A-Za-z]:\\)[^./][^.]{31,}")
"""A value that may be a secret, passed by mistake instead of a path: it has 32 or more characters,
no dot, and no leading slash or drive."""


def read_secret_file(path: Path | str, option: str) -> Secrets:
    """Read the keys in a file.

    Args:
        path: of the file.
        option: what names the file, for messages: `--secret-file`, or a variable.

    Raises:
        ConfigError: the file cannot be read, or holds no key, or anything else.
    """
    path = read_credentials_path(str(path))
    try:
        with Path(path).open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        if _MAYBE_SECRET.fullmatch(path):
            path = "must be the path of a file; its value, which may be the secret itself,"
        why = getattr(error, "strerror", None) or error
        raise ConfigError(f"{option} {hide_credentials(path)} cannot be read: {why}") from None
    source = f"{option} {path}"
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{source} is longer than {FILE_BYTES_MAX:,} bytes")
    return read_keys(data.decode(encoding_of(data), errors="replace"), source)


def read_keys(text: str, source: str) -> Secrets:
    """Read keys that are separated by commas or lines. A node listens with the first.

    Raises:
        ConfigError: `text` holds no key, or anything else.
    """
    keys = []
    for number, line in enumerate(text.splitlines(), start=1):
        value = _ASSIGNMENT.sub("", _COMMENT.sub("", trim(line)))
        for key in filter(None, map(unquote, unquote(value).split(","))):
            if not _KEY.fullmatch(key):
                raise ConfigError(
                    f"{source} must contain only keys of 64 hexadecimal digits, and has other text "
                    f"in line {number}; `crdtpubsub keygen` prints a key"
                )
            keys.append(key)
    if not keys:
        raise ConfigError(f"{source} contains no key; `crdtpubsub keygen` prints one")
    return check_secrets(keys, source)
