"""The Django user of a WebSocket, found by the session cookie."""

from collections.abc import Mapping, MutableMapping
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.contrib import auth
from django.db import close_old_connections
from django.http import parse_cookie

from crdtpubsub import ConfigError
from crdtpubsub.asgi.removals import LOGIN, Login
from crdtpubsub.django.logouts import account_id, check_logouts_reach, login_id


async def get_user(scope: Mapping[str, Any]) -> Any:
    """Return the user of an ASGI connection, as `request.user` in a view.

    The session cookie identifies the user; the package `channels` is not needed. If you pass
    `join.scope` in the `authorize` of `crdtpubsub.asgi.Channels`, Django's `logout` disconnects
    that WebSocket, from any process. So does deleting or deactivating the user, or changing the
    password. Other connections stay open after a logout: call this again before something that
    needs the permission.

    Args:
        scope: the ASGI scope of a WebSocket or an HTTP request.

    Returns:
        The user, or an `AnonymousUser` if nobody is logged in.

    Raises:
        ConfigError: `INSTALLED_APPS` lacks `"crdtpubsub.django"`, which handles the logouts.
    """
    if not apps.is_installed("crdtpubsub.django"):
        raise ConfigError(
            "get_user needs 'crdtpubsub.django' in INSTALLED_APPS, so that a logout disconnects "
            "the user's pages"
        )
    cookies = [value for name, value in scope.get("headers", ()) if name.lower() == b"cookie"]
    key = parse_cookie(b"; ".join(cookies).decode("latin-1")).get(settings.SESSION_COOKIE_NAME)
    session = import_module(settings.SESSION_ENGINE).SessionStore(key)
    user = await sync_to_async(_user_of_session)(session)
    if user.is_authenticated and isinstance(scope, MutableMapping):
        # The session is loaded, so this does not block.
        scope[LOGIN] = Login((login_id(session), account_id(user)), check_logouts_reach)
    return user


def _user_of_session(session: Any) -> Any:
    # `auth.get_user` may change the session: with SECRET_KEY_FALLBACKS, it moves it to a new key.
    # A WebSocket cannot send the new cookie, so the browser would be logged out. Disable that.
    session.cycle_key = session.flush = lambda: None
    close_old_connections()
    try:
        return auth.get_user(SimpleNamespace(session=session))
    finally:
        close_old_connections()
