"""Reads the login of a session, and reads it again while a page is connected.

`logouts.py` reports most ends of a login at once. But no signal reports an expiry, a deleted row,
`QuerySet.update` or SQL. So each page checks its session when that expires, and at an interval.
"""

import asyncio
import random
from importlib import import_module
from math import inf
from time import time
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib import auth
from django.db import close_old_connections

from crdtpubsub._api.for_integrations import Throttle, log_fields
from crdtpubsub.django.logouts import log

CHECK_S: Final = 300.0
"""The longest time between two checks. A check costs about as much as a logged-in request. Each
wait is between half of this and all of it, so that pages that connect together check apart."""

UNCHECKED_S: Final = 900.0
"""If checks fail, a page is disconnected at the first failure this long after its last success."""

ANSWER_S: Final = 60.0
"""A check that takes longer has failed."""

EXPIRY_MARGIN_S: Final = 1.0
"""The cache of the engine `cached_db` can keep a session slightly longer than its row."""

_throttle: Final = Throttle()


class Loaded(NamedTuple):
    """A session and its user, who may be anonymous."""

    session: Any
    user: Any
    expires_at: float  # in Unix seconds; the session may end sooner, or be extended


async def load(key: str | None) -> Loaded:
    """Read a session and its user."""
    return await sync_to_async(_load)(key)


def _load(key: str | None) -> Loaded:
    session = import_module(settings.SESSION_ENGINE).SessionStore(key)
    # `auth.get_user` may change the session: with SECRET_KEY_FALLBACKS, it moves it to a new key.
    # A WebSocket cannot send the new cookie, so the browser would be logged out. Disable that.
    session.cycle_key = session.flush = lambda: None
    close_old_connections()
    try:
        user = auth.get_user(SimpleNamespace(session=session))
        return Loaded(session, user, _expiry_of(session) if user.is_authenticated else inf)
    finally:
        close_old_connections()


def _expiry_of(session: Any) -> float:
    date = None
    if hasattr(session, "model"):
        rows = session.model.objects.filter(session_key=session.session_key)
        date = rows.values_list("expire_date", flat=True).first()
    # Without a row, only an upper bound is known: Django counts the session's age from now.
    expires_at: float = (date or session.get_expiry_date()).timestamp() + EXPIRY_MARGIN_S
    # The engine `signed_cookies` accepts a session after the date of its `set_expiry`.
    return expires_at if expires_at > time() else inf


async def wait_for_end(key: str | None, expires_at: float) -> None:
    """Return once a session has no user, or cannot be checked and may have none."""
    checked_at = time()
    while True:
        interval_s = random.uniform(CHECK_S / 2, CHECK_S)
        await asyncio.sleep(min(interval_s, expires_at - time()))
        try:
            async with asyncio.timeout(ANSWER_S):
                is_valid, expires_at = await _check(key)
        except Exception as error:  # noqa: BLE001  (each engine and backend has its own errors)
            if _throttle.allows("session_unchecked"):
                log.warning(
                    "cannot check the session of a connected page: %s",
                    type(error).__name__,  # its text may contain the session's key
                    extra=log_fields("session_unchecked", None),
                )
            if time() >= min(expires_at, checked_at + UNCHECKED_S):
                return
        else:
            if not is_valid:
                return
            checked_at = time()


async def _check(key: str | None) -> tuple[bool, float]:
    """Return whether a session has a user, and its expiry. The waiting page keeps no more."""
    loaded = await load(key)
    return loaded.user.is_authenticated, loaded.expires_at
