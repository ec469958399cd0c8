"""Selects the log records that a command prints: errors, and warnings of a loss.

A command explains the other problems in its own words, such as an unreachable seed.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from crdtpubsub._runtime.reports.losses import LOSSES
from crdtpubsub._runtime.reports.reporter import LOSSY_LIMITS
from crdtpubsub._util.logger import public_logger

LOSS_KINDS: Final = frozenset(
    {
        *LOSSES,
        *LOSSY_LIMITS,
        "close_dropped",
        "drain_unread_jobs",
        "jobs_of_other_environment",
        "jobs_saved",
        "key_without_owner",
        "lasting_full",
        "lasting_lost",
        "receive_interrupted",
        "subscribe_overtaken",
        "subscribe_skipped",
    }
) - {"slow_consumer"}  # only `sub` reads a queue, and it prints how many messages that has dropped


@contextmanager
def only_losses_and_errors() -> Iterator[None]:
    level = public_logger.level
    try:
        public_logger.setLevel(logging.WARNING)
        public_logger.addFilter(_is_loss_or_error)
        yield
    finally:
        public_logger.removeFilter(_is_loss_or_error)
        public_logger.setLevel(level)


def show_all_warnings() -> None:
    public_logger.removeFilter(_is_loss_or_error)


def _is_loss_or_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR or getattr(record, "crdtpubsub_kind", "") in LOSS_KINDS
