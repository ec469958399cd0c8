"""Decorators for mailbox methods that need the node's lock, which writers hold anyway.

Only the GIL keeps other threads out of the "atomic" sections of `mailbox.py`. A lock for just those
sections could deadlock: a signal handler may interrupt its holder and wait for the node's lock.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from crdtpubsub.support.speedups import FREE_THREADED

Method = TypeVar("Method", bound=Callable[..., object])


def locked(method: Method) -> Method:
    """Run a method of an inbox under the node's lock, on builds without the GIL."""

    @wraps(method)
    def call(inbox: Any, *args: object) -> object:
        with inbox._fan_out.lock:  # noqa: SLF001
            return method(inbox, *args)

    return cast("Method", call) if FREE_THREADED else method


def locked_read(method: Method) -> Method:
    """Apply `exclusive_read` on builds without the GIL."""
    return exclusive_read(method) if FREE_THREADED else method


def exclusive_read(method: Method) -> Method:
    """Run a method that takes items under the node's lock. An interrupt leaves them queued."""

    @wraps(method)
    def read(mailbox: Any, *args: object) -> object:
        mailbox.flush()  # first: under the lock it does nothing
        taken = None
        try:
            with mailbox._fan_out.lock:  # noqa: SLF001
                taken = method(mailbox, *args)
        except BaseException:
            if taken:
                mailbox.give_back(taken if isinstance(taken, list) else [taken])
            raise
        return taken

    return cast("Method", read)
