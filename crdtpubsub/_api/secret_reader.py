"""Read the secrets of a cluster as people save them: in a file, or in a variable.

The reader strips a byte-order mark, quotes, JSON or `NAME=` around the secret, and skips comment
lines. Earlier versions kept such wrapping as part of the secret, and a running cluster may
depend on that. So a text has two *readings*:

    the text                     the intended secret   the earlier reading
    CRDTPUBSUB_SECRET="3f9a..."  3f9a...               CRDTPUBSUB_SECRET="3f9a..."

A node can have several secrets, as during a rotation: it listens with the first, and admits the
holders of any. If the two readings are valid and differ, the node gets both, and a warning says how
to correct the text: see `_choose`. No message shows any part of a secret.

A *key* is a secret in the form that `crdtpubsub keygen` prints: 64 hexadecimal digits. A *form* is
a phrase for one kind of wrapping, such as "in quotes", with which the warning describes the text.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from crdtpubsub._transport.security import SecretReadings, check_secrets
from crdtpubsub._util.settings import read_credentials_path
from crdtpubsub._util.text import INVISIBLE, encoding_of, trim, unquote
from crdtpubsub.errors import ConfigError

Secrets = tuple[str, ...] | SecretReadings
"""What `Node(secret=...)` takes. With a tuple, the node listens with the first secret. With
`SecretReadings`, it listens with the earlier reading, unless the running nodes accept only the
intended one."""

FILE_BYTES_MAX: Final = 64 * 1024
"""Size limit of a secret file."""

_KEY: Final = re.compile(r"[0-9A-Fa-f]{64}")
"""The output of `crdtpubsub keygen`; a match always counts as the intended secret."""
_MAYBE_SECRET: Final = re.compile(r"(?![A-Za-z]:\\)[^./][^.]{31,}")
"""A value that may be a secret, passed by mistake instead of a path: it has 32 or more characters,
no dot, and no leading slash or drive."""
_NAMES: Final = ("crdtpubsub_secret", "secret")
"""The names under which a file or value may set the secret. If it has both, the first wins."""
_ASSIGNMENT: Final = re.compile(
    r"(?:-\s+|export\s+|set\s+|\$env:)?(?P<name>[A-Za-z_][\w.-]*)\s*[=:]\s*(?P<value>.+)"
)
"""`NAME=value` or `NAME: value`, as in a shell, PowerShell, an `.env` file or YAML."""
_TRAILING_COMMENT: Final = re.compile(r"\s+#.*\Z")
_COMMENT: Final = re.compile(r"#|(//|;)\s")
_MISTAKES: Final = {
    "a variable that was not expanded": re.compile(r"\A\$(\{.*\}|\(.*\)|[A-Z_]+)\Z"),
    "the name of a variable without a value": re.compile(r"(?i)secret\s*[=:]\Z"),
    'JSON without a string under "secret"': re.compile(r"""\A\{\s*["']\w+["']\s*:"""),
    "invisible characters": re.compile(f"[{INVISIBLE}]"),
    # A key beside a control character, a space, a quote, `;`, `=` or a backslash.
    "a key and stray text": re.compile(rf"""\A(?=.*[\x00- "';=\\]).*\b{_KEY.pattern}\b"""),
}
"""Signs that a value is not what its author meant, even after its wrapping is removed."""
_WHITESPACE: Final = re.compile(rf"[\s{INVISIBLE}]+")


class _Setting(NamedTuple):
    name: str  # in lower case
    value: str


def read_secret_file(
    path: Path | str, option: str, warn: Callable[[str], object], *, strict: bool = False
) -> Secrets:
    """Read the secrets in a file, one a line; the node listens with the first.

    Args:
        path: of the file.
        option: what names the file, for messages: `--secret-file`, or a variable.
        warn: receives each warning.
        strict: do not use the earlier reading if the file has a mistake or other settings. This is
            for an `option` that earlier versions lacked: no cluster depends on their reading.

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
    earlier_text, _wrong_line = _decode(data, "utf-8")  # earlier versions read only UTF-8
    earlier = earlier_text.splitlines()
    parsed = _ParsedSecrets(text)
    if strict and (parsed.other_lines or parsed.problem(source)):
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
    """The intended secrets in a string. A method that removes wrapping adds its form to `forms`.

    Attributes:
        secrets: the intended secrets, without duplicates.
        forms: the forms of the wrapping, as a set in the order in which they were found.
        other_lines: the lines that are neither secrets nor comments, such as other settings.
    """

    def __init__(self, text: str, *, variable: bool = False) -> None:
        self.forms: dict[str, None] = {}
        self._commas_separate = variable  # in a file, a comma may be a part of a password
        lines = [line for line in map(trim, text.splitlines()) if line]
        self._is_empty = not lines
        if "\ufeff" in text:
            self.forms["after a byte-order mark"] = None
        elif any(trim(line) != line.strip() for line in text.splitlines()):
            self.forms["with invisible characters around it"] = None
        if variable and len(lines) > 1:
            self.forms["in several lines"] = None
        if variable and len(lines) == 1 and _begins_with_single_word(lines[0]):
            self._comments = []  # a lone word such as `#pa55word` is a password, not a comment
        else:
            self._comments = [line for line in lines if _COMMENT.match(line)]
        self._read([line for line in lines if line not in self._comments])

    def _read(self, lines: list[str]) -> None:
        """Find the secrets in the lines that are no comments."""
        chosen = self._choose_lines(lines)
        # Pretty-printed JSON spans several lines, and so does the output of `base64`.
        secrets = self._read_json(" ".join(lines)) or self._read_base64("".join(lines))
        if not secrets:
            secrets = [secret for line in chosen for secret in self._read_line(line)]
        self.secrets = list(dict.fromkeys(secrets))
        # The lines that were passed over. A line that is itself one of the secrets is not.
        self.other_lines = set(lines) - {*chosen, *self.secrets}

    def _choose_lines(self, lines: list[str]) -> list[str]:
        """Return the lines that hold secrets, and note whether that choice is ambiguous.

        If no line is a `_secret_setting`, such as `SECRET=...`, all lines hold secrets. Otherwise
        the chosen lines are:

        - each line that is only a key;
        - the settings with the preferred name, which is the first of `_NAMES` that occurs;
        - without such a name, the settings whose value is a key. Different names are ambiguous.
        """
        name_of_line = {}
        for line in lines:
            if (setting := _secret_setting(line)) is not None:
                name_of_line[line] = setting.name
        names = set(name_of_line.values())
        known_names = [name for name in _NAMES if name in names]
        best_names = {known_names[0]} if known_names else names
        self._ambiguous = len(best_names) > 1
        if not names:
            return lines
        return [
            line
            for line in lines
            if name_of_line.get(line) in best_names or _KEY.fullmatch(unquote(line))
        ]

    def is_comment(self, part: str) -> bool:
        """Return whether a secret of the earlier reading is only a comment of the text."""
        # Earlier versions split a variable only at commas. So `part` may be a piece of a comment
        # line, or span several lines.
        comment_text = "\n".join(self._comments)
        return part not in self.secrets and all(trim(x) in comment_text for x in part.splitlines())

    def problem(self, source: str) -> str:
        """Return why the intended secrets cannot be used, or ''."""
        if not self.secrets:
            why = "is empty" if self._is_empty else "contains no secret, only comments or quotes"
            return f"{source} {why}"
        if self._ambiguous:
            return f"{source} must name its secret CRDTPUBSUB_SECRET, since it sets several keys"
        for mistake, sign in _MISTAKES.items():
            if any(map(sign.search, self.secrets)):
                return f"{source} must contain only the secret, and has {mistake}"
        return _validation_error(self.secrets, source)

    def _read_line(self, line: str) -> Iterator[str]:
        """Yield the secrets in a line, or in a part of it between commas."""
        if (found := self._read_json(line)) is not None:
            yield from found
            return
        if (setting := _secret_setting(line)) is not None:
            self.forms["after the name of a variable"] = None
            line = trim(setting.value)
        line = self._strip_quotes(self._strip_comment(line))
        parts = [part for part in map(trim, line.split(",")) if part]
        if not self._commas_separate:  # in a file, they separate only if some part is a key
            if not any(_KEY.fullmatch(unquote(part)) for part in parts):
                yield self._read_secret(line)  # a password, with any commas in it
                return
            if len(parts) > 1:
                self.forms["next to another one, with a comma between them"] = None
        for part in parts:
            if part == line:  # the line has no comma
                yield self._read_secret(self._strip_quotes(part))
            else:  # each part may have wrapping of its own
                yield from self._read_line(part)

    def _strip_comment(self, line: str) -> str:
        """Remove a trailing comment, but only after quotes or a key, where the secret has ended."""
        bare = _TRAILING_COMMENT.sub("", line)
        if bare == line:
            return line
        if unquote(bare) != bare or _KEY.fullmatch(bare):
            self.forms["before a comment"] = None
            return bare
        # A password may contain ` #`, and running clusters depend on that reading.
        self.forms["with a comment that counts as a part of it"] = None
        return line

    def _strip_quotes(self, text: str) -> str:
        bare = unquote(text)
        if bare != text:
            self.forms["in quotes"] = None
        return bare

    def _read_secret(self, text: str) -> str:
        """Return one secret, with a key from `keygen` restored to its printed form."""
        if found := self._read_base64(text):
            return found[0]
        key = _WHITESPACE.sub("", text)
        if not _KEY.fullmatch(key) or key.lower() == text:  # no key, or one in its printed form
            return text
        form = "in capital letters" if key == text else "with whitespace in it"
        self.forms[form] = None
        return key.lower()

    def _read_json(self, text: str) -> list[str] | None:
        """Return the secrets in a JSON object (`keygen --json`) or list, or None."""
        if not text.startswith(("{", "[")):
            return None
        try:
            found = json.loads(text)
        except (ValueError, RecursionError):
            return None
        if isinstance(found, dict):
            found = next((value for name, value in found.items() if name.lower() in _NAMES), None)
        if isinstance(found, str):
            found = [found]
        if not isinstance(found, list) or not all(isinstance(each, str) for each in found):
            return None
        self.forms["in JSON"] = None
        return [self._read_secret(trim(each)) for each in found]

    def _read_base64(self, text: str) -> list[str] | None:
        """Decode a base64 key, as in the manifest of a Kubernetes secret, or return None."""
        try:
            key = trim(base64.b64decode(text, validate=True).decode("ascii"))
        except (binascii.Error, ValueError):
            return None
        if not _KEY.fullmatch(key):
            return None
        self.forms["in base64"] = None
        return [key.lower()]


def _begins_with_single_word(line: str) -> bool:
    """Return whether `line` has no white space inside its text before the first comma."""
    first_part, _, _ = line.partition(",")
    return not _WHITESPACE.search(trim(first_part))


def _secret_setting(line: str) -> _Setting | None:
    """Parse a line such as `NAME=value`, if it sets one of `_NAMES` or its value is a key."""
    match = _ASSIGNMENT.fullmatch(line)
    if match is None:
        return None
    name = match["name"].lower()
    value = match["value"]
    is_key = _KEY.fullmatch(unquote(_TRAILING_COMMENT.sub("", value)))
    return _Setting(name, value) if name in _NAMES or is_key else None


def _choose(
    parsed: _ParsedSecrets,
    earlier: Sequence[str],
    source: str,
    warn: Callable[[str], object],
    *,
    beside: str,
) -> Secrets:
    """Return the intended secrets, plus the `earlier` reading if that was valid.

        intended   earlier             result
        invalid    invalid             `ConfigError`
        invalid    valid               the earlier reading, with a warning
        valid      invalid, or equal   the intended secrets
        valid      different           both, with a warning

    `beside` says in the warning where a second secret goes.
    """
    # The secrets that earlier versions used, without the comments that they took for secrets.
    old_secrets = [part for part in map(str.strip, earlier) if part]
    if _validation_error(old_secrets, source):
        old_secrets = []  # earlier versions rejected this text
    old_secrets = [part for part in dict.fromkeys(old_secrets) if not parsed.is_comment(part)]
    if problem := parsed.problem(source):
        if not old_secrets:
            raise ConfigError(problem)
        warn(f"{problem}. The entire value is used as the secret")
        return tuple(old_secrets)
    if not old_secrets or old_secrets == parsed.secrets:
        return tuple(parsed.secrets)
    if not parsed.other_lines.isdisjoint(old_secrets):
        warn(f"{source} has other lines too, and each of them is accepted as a secret")
    warn(
        f"{source} contains the secret {' and '.join(parsed.forms)}. Both the secret and the "
        "entire value are accepted, but a node that has only the secret and starts later may be "
        "unable to connect. To correct it, write only the secret. In a running cluster, upgrade "
        f"all nodes first; add the secret to the current value, {beside}, and restart the nodes "
        "one by one; then remove the rest, and restart them again"
    )
    # If the operator has added the bare secret, as the warning says, both readings contain it. The
    # node can then listen with it.
    if parsed.secrets[0] in old_secrets:
        return tuple(dict.fromkeys([*parsed.secrets, *old_secrets]))
    return SecretReadings(tuple(old_secrets), tuple(parsed.secrets))


def _validation_error(secrets: list[str], source: str) -> str:
    """Return the error of `check_secrets`, or ''. A lone secret gets no number in that text."""
    try:
        check_secrets(secrets[0] if len(secrets) == 1 else secrets, source)
    except ConfigError as error:
        return str(error)
    return ""
