"""The Django user of a WebSocket, found by the session cookie."""

from collections.abc import Mapping, MutableMapping
from functools import partial
from typing import Any

from django.apps import apps
from django.conf import settings
from django.http import parse_cookie

from crdtpubsub import ConfigError
from crdtpubsub.asgi.removals import LOGIN, Login
from crdtpubsub.django.logouts import account_id, check_logouts_reach, login_id
from crdtpubsub.django.sessions import load, wait_for_end


async def get_user(scope: Mapping[str, Any]) -> Any:
    """Return the user of an ASGI connection, as `request.user` in a view.

    The session cookie identifies the user; the package `channels` is not needed. If you pass
    `join.scope` in the `authorize` of `crdtpubsub.asgi.Channels`, Django's `logout` disconnects
    that WebSocket, from any process. So does deleting or deactivating the user, changing the
    password, or the expiry of the session. Other connections stay open after a logout: call this
    again before something that needs the permission.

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
    session, user, expires_at = await load(key)
    if user.is_authenticated and isinstance(scope, MutableMapping):
        keys = (login_id(session), account_id(user))  # the session is loaded: this does not block
        scope[LOGIN] = Login(keys, check_logouts_reach, partial(wait_for_end, key, expires_at))
    return user
