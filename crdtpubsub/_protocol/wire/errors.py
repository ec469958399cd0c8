"""The one error that decoding raises. Its text quotes a peer's data only escaped and shortened."""

from typing import Final, Literal, NoReturn

from crdtpubsub.errors import WireError

Reason = Literal["header", "version", "cluster", "body", "record"]


class FrameError(WireError):
    """A frame is invalid. The caller drops the frame, and counts it under `reason`."""

    def __init__(self, complaint: str, *, reason: Reason) -> None:
        super().__init__(complaint)
        self.reason: Final = reason


def refuse(complaint: str, *, reason: Reason = "body") -> NoReturn:
    """Raise `FrameError`."""
    raise FrameError(complaint, reason=reason)


def bad(what: str, value: object) -> NoReturn:
    """Raise `FrameError`: `value` is not a valid `what`."""
    refuse(f"{_show(value)} is not a valid {what}")


def opaque(reason: Reason, error: Exception) -> FrameError:
    """Wrap `error`, naming only its type: its text may contain data from the peer."""
    return FrameError(f"{reason} does not decode: {type(error).__name__}", reason=reason)


def _show(value: object) -> str:
    """Describe `value` in at most 120 characters, without a `repr` of nested or long data."""
    if isinstance(value, (str, bytes)):
        return f"{value[:120]!r:.120}"
    if isinstance(value, (int, float)):
        return repr(value)
    return f"a {type(value).__name__}"
