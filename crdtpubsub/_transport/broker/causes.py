"""Explains why a connection has ended: the cause, the remedy, and whether retrying can help."""

import re
import ssl
from typing import Final, NamedTuple

from crdtpubsub._transport.base import FRAME_BYTES_MAX
from crdtpubsub._transport.broker.client import UnusableError
from crdtpubsub._transport.broker.connection import BrokerConnection
from crdtpubsub._transport.broker.urls import BrokerUrl


class _Cause(NamedTuple):
    """A known error of a server or a library."""

    # A regular expression for the text of the error. That text may name the host, so each
    # alternative contains a space, which no host name does.
    pattern: str
    remedy: str
    is_permanent: bool  # retrying cannot help


PLUS_ADVICE: Final = "a + in an option is read as a space, so write it as %2B"
PAYLOAD_ADVICE: Final = f"raise the max_payload of this account to {FRAME_BYTES_MAX}"
NO_SENTINEL: Final = "no Sentinel names the primary"
"""Begins the text of an error that joins the errors of all Redis Sentinels, with its own advice."""

_LOGIN: Final = _Cause(
    "authorization violation|authorization failed|authentication required|invalid password|"
    "invalid username|already authenticated|password configured|no password is set|"
    "unauthenticated bulk",
    remedy="check the login",
    is_permanent=True,
)
_CAUSES: Final = (
    _Cause(
        "in protected mode",
        remedy="give the server a password with requirepass, and add that to the URL",
        is_permanent=True,
    ),
    _Cause(
        "max number of clients",
        remedy="close other clients, or raise its maxclients",
        is_permanent=False,
    ),
    _Cause(
        "maximum (account active )?connections",
        remedy="close other clients, or raise the max_connections of the server or account",
        is_permanent=False,
    ),
    _Cause(  # not permanent: the limit of an account counts the subscriptions of other clients too
        "maximum subscriptions",
        remedy="each node needs 3, so raise the max_subscriptions of the server or account",
        is_permanent=False,
    ),
    _Cause(
        "when used memory", remedy="free some memory, or raise its maxmemory", is_permanent=False
    ),
    _Cause("maximum payload", remedy=PAYLOAD_ADVICE, is_permanent=True),
    _Cause(
        "maximum control line",
        remedy="check the login, or raise its max_control_line",
        is_permanent=True,
    ),
    _Cause(
        "permissions violation|no permissions",
        remedy="allow this user to publish and subscribe to all subjects that begin with "
        "'crdtpubsub.'",
        is_permanent=True,
    ),
    _LOGIN,
    _Cause(
        "json parse error|^protocol error(: b|, got)",
        remedy="check the scheme and the port",
        is_permanent=True,
    ),
    _Cause(
        "certificate has expired",
        remedy="renew the certificate of the server or its authority, or correct this host's clock",
        is_permanent=True,
    ),
    _Cause(
        "certificate verify failed",
        remedy="name its authority with the option ssl_ca_certs=PATH, or relax the check with "
        "ssl_check_hostname=false, ssl_exclude_verify_flags=VERIFY_X509_STRICT or "
        "ssl_cert_reqs=none",
        is_permanent=True,
    ),
    _Cause(
        "alert (certificate|bad certificate|unknown ca|handshake failure)",
        remedy="name a client certificate that it trusts, with ssl_certfile=PATH and "
        "ssl_keyfile=PATH",
        is_permanent=True,
    ),
    _Cause(
        "no secure connection|wrong version number",
        remedy="check the port, or use redis:// or nats://",
        is_permanent=True,
    ),
    _Cause(  # a full server cannot send its reason before the handshake, so it only closes
        "in the TLS handshake",
        remedy="it may have reached its maxclients or max_connections, or not use TLS on this port",
        is_permanent=False,
    ),
)

_REFUSAL: Final = re.compile(rb"-(DENIED|ERR '?max)[ -\-/-~]*", re.IGNORECASE)
"""The first sentence of an error that a server sends unasked, before it closes a new connection.
The character class is printable ASCII without the full stop."""
_TRANSIENT_TLS_ERRORS: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLWantReadError)
_CHAINED_ERRORS_MAX: Final = 8
_TEXT_CHARS_MAX: Final = 300


def explain(
    error: BaseException, url: BrokerUrl, newest: BrokerConnection | None, *, is_permanent: bool
) -> tuple[str, bool]:
    """Return a message without logins, and whether retrying is pointless.

    Args:
        error: what has ended the session.
        url: the URL of the server.
        newest: the session's last connection, if the session has failed before it subscribed. The
            client libraries often drop the server's refusal, and report only a closed connection.
            The connection still has the server's `first_bytes`, and its own `error`.
        is_permanent: the verdict of the code for Redis or NATS, which a known cause overrides.
    """
    # 1. Choose the most telling text: the server's refusal, else a permanent error, else `error`.
    permanent_error = _permanent_cause(error) or _permanent_cause(newest.error if newest else None)
    if permanent_error is not None:
        is_permanent = True
    text = str(permanent_error or error) or type(error).__name__
    is_from_sentinels = text.startswith(NO_SENTINEL)
    refusal = _REFUSAL.match(newest.first_bytes) if newest else None
    if refusal:
        server_text = refusal.group().decode().removeprefix("-")
        text = f"{text}; {server_text}" if is_from_sentinels else server_text
    # 2. If the text matches a known cause, add the remedy.
    cause = next((x for x in _CAUSES if re.search(x.pattern, text, re.IGNORECASE)), None)
    parts = [url.redact(text)[:_TEXT_CHARS_MAX].rstrip(".")]
    if cause is _LOGIN:
        if not is_from_sentinels:  # their error has advice of its own
            parts += _login_advice(url)
        if url.login_has_plus:
            parts.append(PLUS_ADVICE)
    elif cause is not None:
        parts.append(cause.remedy)
    elif newest and newest.was_closed_unanswered and not url.uses_tls:
        parts.append("if this port uses TLS, begin the URL with rediss:// or tls://")
    # 3. A known cause decides about retries. But it may be the error of only one Sentinel, while
    # another is down for a moment and would accept this node.
    if cause is not None and not is_from_sentinels:
        is_permanent = cause.is_permanent
    return "; ".join(parts), is_permanent


def _login_advice(url: BrokerUrl) -> list[str]:
    files = [name for name in ("password_file", "user_credentials") if name in url.options]
    advice = [f"check {name}={url.options[name]!r}" for name in files] or [_LOGIN.remedy]
    if "password_file" in files:
        advice.append("the whole file is the password, with any quotes, NAME= or further lines")
    elif url.kind == "nats" and url.username and url.password:  # a token with a : looks like these
        advice.append("in a token, write : as %3A")
    return advice


def _permanent_cause(error: BaseException | None) -> BaseException | None:
    """Return the `UnusableError` or lasting TLS error in `error` or its causes, if there is one."""
    for _ in range(_CHAINED_ERRORS_MAX):
        if error is None or isinstance(error, _TRANSIENT_TLS_ERRORS):
            break
        if isinstance(error, UnusableError | ssl.SSLError):
            return error
        error = error.__cause__ or error.__context__
    return None
