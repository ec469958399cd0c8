"""Read the secrets of a cluster from a file, or from a variable.

Quotes, white space, comments and `CRDTPUBSUB_SECRET=` around a secret are ignored. Text in another
format, such as JSON or YAML, is an error: each line would become a guessable secret.

A node can have several secrets, as during a rotation: it listens with the first, and admits the
holders of any. No message shows any part of a secret.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from crdtpubsub._transport.security import check_secrets
from crdtpubsub._util.settings import read_credentials_path
from crdtpubsub._util.text import INVISIBLE, encoding_of, trim, unquote
from crdtpubsub.errors import ConfigError

Secrets = tuple[str, ...]

FILE_BYTES_MAX: Final = 64 * 1024
"""Size limit of a secret file."""

_KEY: Final = re.compile(r"[0-9A-Fa-f]{64}")
"""The output of `crdtpubsub keygen`."""
_MAYBE_SECRET: Final = re.compile(r"(?![A-Za-z]:\\)[^./][^.]{31,}")
"""A value that may be a secret, passed by mistake instead of a path: it has 32 or more characters,
no dot, and no leading slash or drive."""
_SETTING: Final = re.compile(r"(?:export\s+)?CRDTPUBSUB_SECRET\s*=(?P<value>.+)")
"""The line of an `.env` file that sets the secret."""
_COMMENT: Final = re.compile(r"#|(//|;)\s")
_TRAILING_COMMENT: Final = re.compile(r"\s#.*")
_PASSWORD_WITH_HASH: Final = re.compile(r"#[^\s,]+\s*(,.*)?")
"""A variable such as `#pa55word`, which is no comment."""
_MISTAKES: Final = {
    "a variable that was not expanded": re.compile(r"\A\$(\{.*\}|\(.*\)|[A-Z_]+)\Z"),
    "JSON": re.compile(r"""\A[{\[]\s*["']"""),
    "the name of a setting": re.compile(r"""(?i)secret["']?\s*[=:]"""),
    "invisible characters": re.compile(f"[{INVISIBLE}]"),
    # A key beside a control character, a space, a quote, `,`, `;`, `=` or a backslash.
    "a key and stray text": re.compile(rf"""\A(?=.*[\x00- "',;=\\]).*\b{_KEY.pattern}\b"""),
}
"""Signs that a value is not what its author meant."""


def read_secret_file(path: Path | str, option: str) -> Secrets:
    """Read the secrets in a file, one a line; the node listens with the first.

    Args:
        path: of the file.
        option: what names the file, for messages: `--secret-file`, or a variable.

    Raises:
        ConfigError: the file cannot be read, or holds no secret that can be used.
    """
    path = read_credentials_path(str(path))
    if _MAYBE_SECRET.fullmatch(path) and not is_file(path):
        raise ConfigError(
            f"{option} must be the path of a file, and there is no such file; the value is not "
            "shown here, since it may be the secret itself"
        )
    source = f"{option} {path}"
    try:
        with Path(path).open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise ConfigError(f"{source} cannot be read: {why}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(
            f"{source} is longer than {FILE_BYTES_MAX:,} bytes, which is too large for a secret "
            "file"
        )
    text, wrong_line = _decode(data, encoding_of(data))
    if wrong_line:
        raise ConfigError(f"{source} is not valid UTF-8 in line {wrong_line}; save it as UTF-8")
    return _checked(_values_of(_lines_of(text, source)), source)


def read_secret_variable(text: str, source: str) -> Secrets:
    """Read the secrets in an environment variable, separated by commas or in lines.

    Raises:
        ConfigError: the variable holds no secret that can be used.
    """
    if _PASSWORD_WITH_HASH.fullmatch(trim(text)):
        values = [text]
    else:
        values = _values_of(_lines_of(text, source))
    return _checked([secret for value in values for secret in _split(value)], source)


def is_file(path: Path | str) -> bool:
    """Return whether `path` exists and is not a directory; False on errors such as a long name."""
    try:
        return not Path(path).is_dir() and Path(path).exists()  # a pipe is one, too
    except OSError:
        return False


def _decode(data: bytes, encoding: str) -> tuple[str, int]:
    """Return `(text, 0)` or `("", bad_line)`; a `UnicodeDecodeError` would expose the secret."""
    try:
        return data.decode(encoding), 0
    except UnicodeDecodeError as error:
        return "", len(data[: error.start + 1].splitlines())


def _lines_of(text: str, source: str) -> list[str]:
    """Return the lines that are neither blank nor comments."""
    lines = [line for line in map(trim, text.splitlines()) if line]
    if not lines:
        raise ConfigError(f"{source} is empty")
    return [line for line in lines if not _COMMENT.match(line)]


def _values_of(lines: list[str]) -> list[str]:
    """Return the value in each line. Of an `.env` file, return only the secret and bare keys."""
    is_env_file = any(map(_SETTING.fullmatch, lines))
    values = []
    for line in lines:
        if setting := _SETTING.fullmatch(line):
            values += _split(_bare(setting["value"]))
        elif not is_env_file or _KEY.fullmatch(_bare(line)):
            values.append(_bare(line))
    return values


def _bare(text: str) -> str:
    """Remove the quotes, and a trailing comment that is not between them."""
    if unquote(text) == trim(text):
        text = _TRAILING_COMMENT.sub("", text)
    return unquote(text)


def _split(value: str) -> list[str]:
    return [unquote(part) for part in value.split(",")]


def _checked(found: list[str], source: str) -> Secrets:
    secrets = list(dict.fromkeys(secret for secret in found if secret))
    if not secrets:
        raise ConfigError(f"{source} contains no secret, only comments or quotes")
    for mistake, sign in _MISTAKES.items():
        if any(map(sign.search, secrets)):
            raise ConfigError(f"{source} must contain only the secret, and has {mistake}")
    # A lone secret gets no number in the error.
    return check_secrets(secrets[0] if len(secrets) == 1 else secrets, source)
