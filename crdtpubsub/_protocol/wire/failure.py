"""The payload of a reply with the value `FAILED`: a short text, in UTF-8."""

from contextlib import suppress
from typing import Final

from crdtpubsub.errors import ConfigError, short_repr

TEXT_CHARS_MAX: Final = 1000


def pack_failure(text: object) -> bytes:
    """Return the payload for `Message.fail`.

    Raises:
        ConfigError: `text` is neither a str nor an exception.
    """
    if isinstance(text, BaseException):
        text = _describe(text)
    if not isinstance(text, str):
        raise ConfigError(f"text must be a str or an exception, got {short_repr(text)}")
    # UTF-8 cannot encode a lone surrogate. Its escape is longer, so the text is shortened again.
    escaped = _shorten(text).encode(errors="backslashreplace").decode()
    return _shorten(escaped).encode()


def read_failure(payload: bytes) -> str:
    return _shorten(payload.decode(errors="replace"))


def _describe(error: BaseException) -> str:
    with suppress(Exception):  # a user-defined `__str__` may raise
        if message := str(error):
            return f"{type(error).__name__}: {message}"
    return type(error).__name__


def _shorten(text: str) -> str:
    return text if len(text) <= TEXT_CHARS_MAX else text[: TEXT_CHARS_MAX - 3] + "..."
