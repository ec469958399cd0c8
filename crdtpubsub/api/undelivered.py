"""The warnings with which integrations report messages that did not arrive."""

# ruff: noqa: SLF001

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from crdtpubsub.api.scope_base import ScopeBase
from crdtpubsub.names import NodeId
from crdtpubsub.system import monotonic

REPEAT_S: Final = 60.0
"""The shortest interval between equal warnings: one partition causes a gap for each peer."""
SUBJECTS_MAX: Final = 10
"""The most subjects in that interval: an application may use a new channel name for each reply."""


class Throttle:
    """Allows one warning about each subject in `REPEAT_S`, for `SUBJECTS_MAX` subjects."""

    def __init__(self) -> None:
        self._quiet_until: dict[object, float] = {}

    def allows(self, subject: object = None) -> bool:
        """Return whether to warn now, and count that warning."""
        now = monotonic()
        if self._quiet_until.get(subject, now) > now:
            return False
        running = {key: until for key, until in self._quiet_until.items() if until > now}
        if len(running) >= SUBJECTS_MAX:
            return False
        self._quiet_until = {**running, subject: now + REPEAT_S}
        return True


class Reach:
    """Allows one warning that messages reach nobody, and another once somebody was reached."""

    _isolated = False

    def update(self, *, reached: object) -> bool:
        """Record whether a sender reaches another process, and return whether to warn now."""
        was_isolated, self._isolated = self._isolated, not reached
        return self._isolated and not was_isolated


def gap_warning(logger: logging.Logger, consequence: str) -> Callable[[], None]:
    """Return a function for `on_gap` that logs `consequence` and the possible causes."""
    throttle = Throttle()

    def warn() -> None:
        if throttle.allows():
            logger.warning(
                "%s, because this process was paused, disconnected or too slow, or a sender "
                "dropped messages for it",
                consequence,
            )

    return warn


def warn_of_setup(logger: logging.Logger, text: str) -> None:
    """Log a warning that must be seen on the first day: without a log handler, on stderr.

    The `NullHandler` of the package disables that fallback of `logging`, and neither Django nor
    Flask configures a handler for the loggers of libraries.
    """
    logger.warning("%s", text)
    if logging.lastResort and _is_muted(logger) and logger.isEnabledFor(logging.WARNING):
        record = logger.makeRecord(logger.name, logging.WARNING, "", 0, "%s", (text,), None)
        logging.lastResort.handle(record)


def unmute_errors(logger: logging.Logger) -> None:
    """Without a log handler, write the errors of this logger to stderr; see `warn_of_setup`."""

    def copy_to_stderr(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.ERROR and logging.lastResort and _is_muted(logger):
            logging.lastResort.handle(record)
        return True

    logger.addFilter(copy_to_stderr)


def _is_muted(logger: logging.Logger) -> bool:
    """Return whether the package's `NullHandler` is the only handler of this logger's records."""
    package = logging.getLogger("crdtpubsub")
    if getattr(logger, "parent", None) is not package:  # the application's, of whatever class
        return False
    has_others = logger.handlers or len(package.handlers) > 1 or logging.root.handlers
    return logger.propagate and not has_others


def scopes_of_peers(scope: ScopeBase) -> dict[NodeId, tuple[str, ...]]:
    """Return the names of the open scopes of each peer that is not down."""
    return scope._runtime.queries.scopes_of_peers()


def is_open_on_a_peer(scope: ScopeBase) -> bool:
    """Return whether a peer that is not down has opened this scope."""
    return any(scope._scope_name in names for names in scopes_of_peers(scope).values())


def causes_of_isolation(scope: ScopeBase, setting: str = "") -> str:
    """Return sentences on why this process may not reach another one that is running.

    `setting` names what separates the users of an integration within one cluster.
    """
    same = f"the same {setting}{', ' if setting else ''}cluster name and secret"
    if (local := scope._runtime.addresses.seeds.local) is None:
        return (
            f"Processes reach each other only with {same}, and if their seeds and advertised "
            "addresses are reachable in both directions; `crdtpubsub doctor` tests that."
        )
    text = (
        f"Processes without seeds reach each other only with {same}, and through the directory "
        f"{local.base}. A process of another user, in another container or with PrivateTmp does "
        "not share it: set CRDTPUBSUB_BIND and CRDTPUBSUB_SEEDS for all."
    )
    if others := ", ".join(map(repr, local.other_clusters())):
        return f"This process is in cluster {local.cluster!r}, and others run in {others}. {text}"
    return text
