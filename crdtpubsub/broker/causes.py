"""Explains why a connection has ended: the cause, the remedy, and whether retrying can help."""

from __future__ import annotations

import re
import ssl
from typing import Final, NamedTuple

from crdtpubsub.broker.client import UnusableError
from crdtpubsub.broker.connection import BrokerConnection
from crdtpubsub.broker.urls import BrokerUrl
from crdtpubsub.transport.base import FRAME_BYTES_MAX


class _Cause(NamedTuple):
    pattern: str  # contains a space, so that no host name matches it
    is_permanent: bool
    remedy: str


PLUS_ADVICE: Final = "a + in an option is read as a space, so write it as %2B"
PAYLOAD_ADVICE: Final = f"raise the max_payload of this account to {FRAME_BYTES_MAX}"
NO_SENTINEL: Final = "no Sentinel names the primary"

_LOGIN: Final = _Cause(
    "authorization violation|authorization failed|authentication required|invalid password|"
    "invalid username|already authenticated|password configured|no password is set|"
    "unauthenticated bulk",
    True,
    "check the login",
)
_CAUSES: Final = (
    _Cause(
        "in protected mode",
        True,
        "give the server a password with requirepass, and add that to the URL",
    ),
    _Cause("max number of clients", False, "close other clients, or raise its maxclients"),
    _Cause(
        "maximum (account active )?connections",
        False,
        "close other clients, or raise the max_connections of the server or account",
    ),
    _Cause(  # the limit of an account counts the subscriptions of other clients too
        "maximum subscriptions",
        False,
        "each node needs 3, so raise the max_subscriptions of the server or account",
    ),
    _Cause("when used memory", False, "free some memory, or raise its maxmemory"),
    _Cause("maximum payload", True, PAYLOAD_ADVICE),
    _Cause("maximum control line", True, "check the login, or raise its max_control_line"),
    _Cause(
        "permissions violation|no permissions",
        True,
        "allow this user to publish and subscribe to all subjects that begin with 'crdtpubsub.'",
    ),
    _LOGIN,
    _Cause("json parse error|^protocol error(: b|, got)", True, "check the scheme and the port"),
    _Cause(
        "certificate verify failed",
        True,
        "name its authority with the option ssl_ca_certs=PATH, or relax the check with "
        "ssl_check_hostname=false, ssl_exclude_verify_flags=VERIFY_X509_STRICT or "
        "ssl_cert_reqs=none",
    ),
    _Cause(
        "alert (certificate|bad certificate|unknown ca|handshake failure)",
        True,
        "name a client certificate that it trusts, with ssl_certfile=PATH and ssl_keyfile=PATH",
    ),
    _Cause(
        "no secure connection|wrong version number",
        True,
        "check the port, or use redis:// or nats://",
    ),
    _Cause(  # neither Redis nor NATS can report its limit before the handshake
        "in the TLS handshake",
        False,
        "it may have reached its maxclients or max_connections, or not use TLS on this port",
    ),
)

_REFUSAL: Final = re.compile(rb"-(DENIED|ERR '?max)[ -\-/-~]*", re.IGNORECASE)
"""The first sentence of an error that a server sends unasked, before it closes a new connection."""
_PASSING_TLS_ERRORS: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLWantReadError)


def explain(
    error: BaseException, url: BrokerUrl, newest: BrokerConnection | None, *, is_permanent: bool
) -> tuple[str, bool]:
    """Return a text without passwords, and whether retrying is pointless.

    Args:
        error: what has ended the session.
        url: of the server.
        newest: the last connection of a session that has failed before it subscribed. The
            libraries often drop the server's refusal, and report only a closed connection.
        is_permanent: the verdict of the adapter, which a known cause overrides.
    """
    lasting = _permanent_cause(error) or _permanent_cause(newest.error if newest else None)
    is_permanent = is_permanent or lasting is not None
    text = str(lasting or error) or type(error).__name__
    is_from_sentinels = text.startswith(NO_SENTINEL)
    if newest and (refusal := _REFUSAL.match(newest.first_bytes)):
        text = f"{text}; " if is_from_sentinels else ""
        text += refusal[0].decode().removeprefix("-")
    cause = next((x for x in _CAUSES if re.search(x.pattern, text, re.IGNORECASE)), None)
    parts = [url.redact(text)[:300].rstrip(".")]
    if cause is _LOGIN:
        parts += [] if is_from_sentinels else _login_advice(url)
        parts += [PLUS_ADVICE] if url.login_has_plus else []
    elif cause is not None:
        parts.append(cause.remedy)
    elif newest and newest.was_closed_unanswered and not url.uses_tls:
        parts.append("if this port uses TLS, begin the URL with rediss:// or tls://")
    if cause is not None and not is_from_sentinels:  # another Sentinel may only be down
        is_permanent = cause.is_permanent
    return "; ".join(parts), is_permanent


def _login_advice(url: BrokerUrl) -> list[str]:
    files = [name for name in ("password_file", "user_credentials") if name in url.options]
    advice = [f"check {name}={url.options[name]!r}" for name in files] or [_LOGIN.remedy]
    if "password_file" in files:
        advice.append("the whole file is the password, with any quotes, NAME= or further lines")
    elif url.kind == "nats" and url.username and url.password:
        advice.append("in a token, write : as %3A")
    return advice


def _permanent_cause(error: BaseException | None) -> BaseException | None:
    """Return the `UnusableError` or lasting TLS error in `error` or its causes, if there is one."""
    for _ in range(8):
        if error is None or isinstance(error, _PASSING_TLS_ERRORS):
            break
        if isinstance(error, UnusableError | ssl.SSLError):
            return error
        error = error.__cause__ or error.__context__
    return None
