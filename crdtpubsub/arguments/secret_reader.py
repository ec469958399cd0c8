"""Read the secrets of a cluster as people save them: in a file, or in a variable.

The reader strips a byte-order mark, quotes, JSON or `NAME=` around the secret, and skips comment
lines. Earlier versions kept such wrapping as part of the secret, and a running cluster may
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
from crdtpubsub.support.text import INVISIBLE, encoding_of, trim, unquote
from crdtpubsub.transport.security import SecretReadings, check_secrets

Secrets = tuple[str, ...] | SecretReadings
"""What `Node(secret=...)` takes."""

FILE_BYTES_MAX: Final = 64 * 1024
"""Size limit of a secret file."""

_KEY: Final = re.compile(r"[0-9A-Fa-f]{64}")
"""The output of `crdtpubsub keygen`; a match always counts as the intended secret."""
_MAYBE_SECRET: Final = re.compile(r"[^./][^.]{31,}")
"""A value that may be a secret, passed by mistake instead of a path."""
_NAMES: Final = ("crdtpubsub_secret", "secret")  # the first wins
_ASSIGNMENT: Final = re.compile(
    r"(?:-\s+|export\s+|set\s+|\$env:)?([A-Za-z_][\w.-]*)\s*[=:]\s*(.+)"
)
_TRAILING_COMMENT: Final = re.compile(r"\s+#.*\Z")
_COMMENT: Final = re.compile(r"#|(//|;)\s")
_MISTAKES: Final = {
    "a variable that was not expanded": re.compile(r"\A\$(\{.*\}|\(.*\)|[A-Z_]+)\Z"),
    "the name of a variable without a value": re.compile(r"(?i)secret\s*[=:]\Z"),
    'JSON without a string under "secret"': re.compile(r"""\A\{\s*["']\w+["']\s*:"""),
    "invisible characters": re.compile(f"[{INVISIBLE}]"),
    "a key and stray text": re.compile(rf"""\A(?=.*[\x00- "';=\\]).*\b{_KEY.pattern}\b"""),
}
"""Signs that a text is not what its author meant, even after its wrapping is removed."""
_GAPS: Final = re.compile(rf"[\s{INVISIBLE}]+")


def read_secret_file(
    path: Path | str, option: str, warn: Callable[[str], object], *, strict: bool = False
) -> Secrets:
    """Read the secrets in a file, one a line; the node listens with the first.

    Args:
        path: of the file.
        option: what names the file, for messages: `--secret-file`, or a variable.
        warn: receives each warning.
        strict: earlier versions lacked `option`, so mistakes and other settings are no secrets.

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
            f"{source} is longer than {FILE_BYTES_MAX:,} bytes, which is too large for a secret "
            "file"
        )
    text, wrong_line = _decode(data, encoding_of(data))
    if wrong_line:
        raise ConfigError(f"{source} is not valid UTF-8 in line {wrong_line}; save it as UTF-8")
    earlier = _decode(data, "utf-8")[0].splitlines()
    parsed = _ParsedSecrets(text)
    if strict and (parsed.other_lines or parsed.complaint(source)):
        earlier = []
    return _choose(parsed, earlier, source, warn, beside="on a line of its own")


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


def _decode(data: bytes, encoding: str) -> tuple[str, int]:
    """Return `(text, 0)` or `("", bad_line)`; a `UnicodeDecodeError` would expose the secret."""
    try:
        return data.decode(encoding), 0
    except UnicodeDecodeError as error:
        return "", len(data[: error.start + 1].splitlines())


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
        # A variable that begins with a single word holds a password, which may begin with `#`.
        lone = variable and len(lines) == 1 and not _GAPS.search(trim(lines[0].partition(",")[0]))
        self._comments = [] if lone else [line for line in lines if _COMMENT.match(line)]
        self._read([line for line in lines if line not in self._comments])

    def _read(self, lines: list[str]) -> None:
        """Find the secrets in the lines that are no comments."""
        # Pretty-printed JSON, and the lines into which `base64` cuts what it prints.
        whole = self._json(" ".join(lines)) or self._base64("".join(lines))
        named = [(found[0], line) for line in lines if (found := _named(line))]
        names = {name for name, _ in named}
        best = next(({name} for name in _NAMES if name in names), names)
        self._ambiguous = len(best) > 1
        settings = {line for name, line in named if name in best}
        chosen = [x for x in lines if not named or x in settings or _KEY.fullmatch(unquote(x))]
        self.secrets = list(dict.fromkeys(whole or [s for x in chosen for s in self._line(x)]))
        self.other_lines = set(lines) - {*chosen, *self.secrets}

    def is_comment(self, part: str) -> bool:
        """Return whether a part of the text lies wholly within its comments."""
        comments = "\n".join(self._comments)
        return part not in self.secrets and all(trim(x) in comments for x in part.splitlines())

    def complaint(self, source: str) -> str:
        if not self.secrets:
            why = "is empty" if self.empty else "contains no secret, only comments or quotes"
            return f"{source} {why}"
        if self._ambiguous:
            return f"{source} must name its secret CRDTPUBSUB_SECRET, since it sets several keys"
        for mistake, sign in _MISTAKES.items():
            if any(map(sign.search, self.secrets)):
                return f"{source} must contain only the secret, and has {mistake}"
        return _complaint(self.secrets, source)

    def _line(self, line: str) -> Iterator[str]:
        if (found := self._json(line)) is not None:
            yield from found
            return
        if (named := _named(line)) is not None:
            self.forms["after the name of a variable"] = None
            line = trim(named[1])
        bare = _TRAILING_COMMENT.sub("", line)
        if bare != line and (unquote(bare) != bare or _KEY.fullmatch(bare)):
            self.forms["before a comment"] = None
            line = bare
        elif bare != line:  # running clusters depend on that reading
            self.forms["with a comment that counts as a part of it"] = None
        line = self._unquoted(line)
        parts = [part for part in map(trim, line.split(",")) if part]
        if self._commas or any(_KEY.fullmatch(unquote(part)) for part in parts):
            if not self._commas and len(parts) > 1:
                self.forms["next to another one, with a comma between them"] = None
            for part in parts:
                yield from self._line(part) if part != line else [self._part(self._unquoted(part))]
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
        self.forms["in capital letters" if key == text else "with whitespace in it"] = None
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


def _named(line: str) -> tuple[str, str] | None:
    """Return name and value, if a line of an `.env` or YAML file may set the secret."""
    match = _ASSIGNMENT.fullmatch(line)
    if match is None:
        return None
    name, value = match[1].lower(), match[2]
    is_key = _KEY.fullmatch(unquote(_TRAILING_COMMENT.sub("", value)))
    return (name, value) if name in _NAMES or is_key else None


def _choose(
    parsed: _ParsedSecrets,
    earlier: Sequence[str],
    source: str,
    warn: Callable[[str], object],
    *,
    beside: str,
) -> Secrets:
    """Return the intended secrets, plus the reading of earlier versions if that was valid."""
    legacy = [part for part in map(str.strip, earlier) if part]
    if _complaint(legacy, source):
        legacy = []  # earlier versions rejected this text
    legacy = [part for part in dict.fromkeys(legacy) if not parsed.is_comment(part)]
    if complaint := parsed.complaint(source):
        if not legacy:
            raise ConfigError(complaint)
        warn(f"{complaint}. The entire value is used as the secret")
        return tuple(legacy)
    if not legacy or legacy == parsed.secrets:
        return tuple(parsed.secrets)
    if not parsed.other_lines.isdisjoint(legacy):
        warn(f"{source} has other lines too, and each of them is accepted as a secret")
    warn(
        f"{source} contains the secret {' and '.join(parsed.forms)}. Both the secret and the "
        "entire value are accepted, but a node that has only the secret and starts later may be "
        "unable to connect. To correct it, write only the secret. In a running cluster, upgrade "
        f"all nodes first; add the secret to the current value, {beside}, and restart the nodes "
        "one by one; then remove the rest, and restart them again"
    )
    if parsed.secrets[0] in legacy:  # the operator is migrating
        return tuple(dict.fromkeys([*parsed.secrets, *legacy]))
    return SecretReadings(tuple(legacy), tuple(parsed.secrets))


def _complaint(secrets: list[str], source: str) -> str:
    try:
        check_secrets(secrets[0] if len(secrets) == 1 else secrets, source)
    except ConfigError as error:
        return str(error)
    return ""
