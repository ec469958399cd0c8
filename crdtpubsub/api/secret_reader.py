"""Read the secrets of a cluster as people save them: in a file, or in a variable.

The reader strips a byte-order mark, quotes, JSON or `NAME=` around the secret, and skips comment
lines (`#`). Earlier versions kept such wrapping as part of the secret, and a running cluster may
depend on that. If the two readings differ, the node accepts both, as during a rotation, and warns
how to correct the text. No message shows any part of a secret.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from crdtpubsub.errors import ConfigError
from crdtpubsub.text import INVISIBLE, trim, unquote
from crdtpubsub.transport.secret import SecretReadings, check_secrets

__all__ = ["Secrets", "is_file", "read_secret_file", "read_secret_variable"]

Secrets = tuple[str, ...] | SecretReadings
"""What `Node(secret=...)` takes."""

FILE_BYTES_MAX: Final = 64 * 1024
"""Size limit of a secret file."""

_KEY: Final = re.compile(r"[0-9A-Fa-f]{64}")
"""The output of `crdtpubsub keygen`; a match always counts as the intended secret."""
_MAYBE_SECRET: Final = re.compile(r"[^./][^.]{31,}")
"""A value that may be a secret, passed by mistake instead of a path."""
_NAMES: Final = frozenset({"crdtpubsub_secret", "secret"})
_ASSIGNMENT: Final = re.compile(r"(?:export\s+|set\s+|\$env:)?([A-Za-z_][\w.-]*)\s*[=:]\s*(.+)")
_TRAILING_COMMENT: Final = re.compile(r"\s+#.*\Z")
_GAPS: Final = re.compile(rf"[\s{INVISIBLE}]+")


def read_secret_file(path: Path | str, option: str, warn: Callable[[str], object]) -> Secrets:
    """Read the secrets in a file, one a line; the node listens with the first.

    Args:
        path: of the file.
        option: what names the file, for messages: `--secret-file`, or a variable.
        warn: receives each warning.

    Raises:
        ConfigError: the file cannot be read, or holds no secret that can be used.
    """
    if _MAYBE_SECRET.fullmatch(str(path)) and not is_file(path):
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
            f"{source} is longer than {FILE_BYTES_MAX:,} bytes, and so not a file with secrets"
        )
    text, wrong_line = _decode(data, _encoding(data))
    if wrong_line:
        raise ConfigError(f"{source} is not valid UTF-8 in line {wrong_line}; save it as UTF-8")
    earlier = _decode(data, "utf-8")[0].splitlines()
    return _choose(_ParsedSecrets(text), earlier, source, warn, beside="on a line of its own")


def read_secret_variable(text: str, source: str, warn: Callable[[str], object]) -> Secrets:
    """Read the secrets in an environment variable, separated by commas or in lines.

    Raises:
        ConfigError: the variable holds no secret that can be used.
    """
    parsed = _ParsedSecrets(text, variable=True)
    return _choose(parsed, text.split(","), source, warn, beside="after a comma")


def is_file(path: Path | str) -> bool:
    """Return whether `path` exists and is not a directory; False on errors such as a long name."""
    try:
        return not Path(path).is_dir() and Path(path).exists()  # a pipe is one, too
    except OSError:
        return False


def _encoding(data: bytes) -> str:
    """Detect UTF-16, which Notepad and PowerShell write, even without a BOM; default to UTF-8."""
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "utf-16"
    quarter = len(data) // 4
    if data[1::2].count(0) > quarter:
        return "utf-16-le"
    return "utf-16-be" if data[::2].count(0) > quarter else "utf-8"


def _decode(data: bytes, encoding: str) -> tuple[str, int]:
    """Return `(text, 0)` or `("", bad_line)`; a `UnicodeDecodeError` would expose the secret."""
    try:
        return data.decode(encoding), 0
    except UnicodeDecodeError as error:
        return "", data.count(b"\n", 0, error.start) + 1


class _ParsedSecrets:
    """The intended secrets in a text, and descriptions of the wrapping around them (`forms`)."""

    def __init__(self, text: str, *, variable: bool = False) -> None:
        self.forms: dict[str, None] = {}  # in the order in which they were found
        self._commas = variable
        lines = [line for line in map(trim, text.splitlines()) if line]
        self.empty = not lines
        if "\ufeff" in text:
            self.forms["after a byte-order mark"] = None
        elif any(trim(line) != line.strip() for line in text.splitlines()):
            self.forms["with invisible characters around it"] = None
        if variable and len(lines) > 1:
            self.forms["in several lines"] = None
        # A variable that holds a single word is a password, even if it begins with `#`.
        lone = variable and len(lines) == 1 and _GAPS.search(lines[0]) is None
        lines = lines if lone else [line for line in lines if not _is_comment(line)]
        # Pretty-printed JSON, and the lines into which `base64` cuts what it prints.
        whole = self._json(" ".join(lines)) or self._base64("".join(lines))
        named = [line for line in lines if _named(line) is not None]
        found = whole or [s for line in named or lines for s in self._line(line)]
        self.secrets = list(dict.fromkeys(found))

    def _line(self, line: str) -> Iterator[str]:
        """Yield the secrets in one line."""
        if (found := self._json(line)) is not None:
            yield from found
            return
        if (value := _named(line)) is not None:
            self.forms["after the name of a variable"] = None
            line = trim(value)
        if (bare := _TRAILING_COMMENT.sub("", line)) != line and _KEY.fullmatch(unquote(bare)):
            self.forms["before a comment"] = None
            line = bare
        line = self._unquoted(line)
        parts = [part for part in map(trim, line.split(",")) if part]
        if self._commas or any(_KEY.fullmatch(unquote(part)) for part in parts):
            if not self._commas and len(parts) > 1:
                self.forms["next to another one, with a comma between them"] = None
            yield from (self._part(self._unquoted(part)) for part in parts)
        else:
            yield self._part(line)

    def _unquoted(self, text: str) -> str:
        if (bare := unquote(text)) != text:
            self.forms["in quotes"] = None
        return bare

    def _part(self, text: str) -> str:
        """Return one secret, with a key from `keygen` restored to its printed form."""
        if found := self._base64(text):
            return found[0]
        key = _GAPS.sub("", text)
        if not _KEY.fullmatch(key) or key.lower() == text:
            return text
        self.forms["in capital letters" if key == text else "with white space in it"] = None
        return key.lower()

    def _json(self, text: str) -> list[str] | None:
        """Return the secrets in a JSON object (`keygen --json`) or list, or None."""
        try:
            found = json.loads(text) if text[:1] in ("{", "[") else None
        except (ValueError, RecursionError):
            return None
        if isinstance(found, dict):
            found = next((v for name, v in found.items() if name.lower() in _NAMES), None)
        found = [found] if isinstance(found, str) else found
        if not isinstance(found, list) or not all(isinstance(each, str) for each in found):
            return None
        self.forms["in JSON"] = None
        return [self._part(trim(each)) for each in found]

    def _base64(self, text: str) -> list[str] | None:
        """Decode a base64 key, as in the manifest of a Kubernetes secret, or return None."""
        try:
            key = trim(base64.b64decode(text, validate=True).decode("ascii"))
        except (binascii.Error, ValueError):
            return None
        if not _KEY.fullmatch(key):
            return None
        self.forms["in base64"] = None
        return [key.lower()]


def _is_comment(line: str) -> bool:
    return trim(line).startswith("#")


def _named(line: str) -> str | None:
    """Return the value in a line of an `.env` or YAML file that sets the secret."""
    match = _ASSIGNMENT.fullmatch(line)
    if match is None:
        return None
    known = match[1].lower() in _NAMES
    return match[2] if known or _KEY.fullmatch(unquote(match[2])) else None


def _choose(
    parsed: _ParsedSecrets,
    earlier: Sequence[str],
    source: str,
    warn: Callable[[str], object],
    *,
    beside: str,
) -> Secrets:
    """Return the intended secrets, plus the reading of earlier versions if that was valid."""
    if not parsed.secrets:
        why = "is empty" if parsed.empty else "contains no secret, only comments or quotes"
        raise ConfigError(f"{source} {why}")
    legacy = [part for part in map(str.strip, earlier) if part]
    if _complaint(legacy, source):
        legacy = []  # earlier versions rejected this text
    legacy = [part for part in dict.fromkeys(legacy) if not all(map(_is_comment, part.split("\n")))]
    form = " and ".join(parsed.forms)
    if complaint := _complaint(parsed.secrets, source):
        if not legacy:
            raise ConfigError(complaint)
        warn(f"{source} contains the secret {form}. The whole text is used, since {complaint}")
        return tuple(legacy)
    if not legacy or legacy == parsed.secrets:
        return tuple(parsed.secrets)
    warn(
        f"{source} contains the secret {form}. Earlier versions used the whole text as the secret, "
        "so both are accepted. To correct it, write only the secret. In a running cluster, first "
        f"add it to the present text, {beside}, and restart the nodes one by one; then remove the "
        "rest, and restart them again"
    )
    if parsed.secrets[0] in legacy:  # the operator is migrating
        return tuple(dict.fromkeys([*parsed.secrets, *legacy]))
    return SecretReadings(tuple(legacy), tuple(parsed.secrets))


def _complaint(secrets: list[str], source: str) -> str:
    """Return why the secrets are not valid, or an empty string."""
    try:
        check_secrets(secrets[0] if len(secrets) == 1 else secrets, source)
    except ConfigError as error:
        return str(error)
    return ""
