"""Conversion of the `to`, `exclude`, `key` and `max_age_s` arguments of a message."""

from contextlib import suppress
from math import ceil
from typing import Final

from crdtpubsub._api.client import Client
from crdtpubsub._api.types import Address, Member, check_recipient
from crdtpubsub._api.validation import check_seconds
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.wire.limits import U32_MAX
from crdtpubsub._protocol.wire.messages import ANYBODY
from crdtpubsub.errors import ConfigError, short_repr
from crdtpubsub.names import DEFAULT_SCOPE, NodeId

_RECIPIENTS: Final = "a Member or an Address"


def addressed(who: Member | Address, message: Outgoing, allowed: str = _RECIPIENTS) -> Outgoing:
    """Return a copy of `message` that goes only to the client of this member or address."""
    return direct(who, message.scope, message.payload, message.headers, message.max_age_ms, allowed)


def direct(
    who: Member | Address,
    scope: str,
    payload: bytes,
    headers: dict[str, str],
    max_age_ms: int = 0,
    allowed: str = _RECIPIENTS,
) -> Outgoing:
    """Return a message for the client of this member of `scope`, or of this address."""
    if isinstance(who, Member):
        channel = who.channel
        client = who.id
    elif isinstance(who, Address):
        scope = DEFAULT_SCOPE  # every node has the default scope
        channel = ""  # reaches the client regardless of its channels
        client = who.client
    else:
        raise ConfigError(f"to must be {allowed} (from Address.parse(text)), got {short_repr(who)}")
    check_recipient(who)
    return Outgoing(
        scope, channel, payload, headers, max_age_ms=max_age_ms, owner=who.node, client=client
    )


def excluded(who: Client | Member | None) -> tuple[NodeId, str] | None:
    """Return the owner and the id of the excluded client, or None."""
    if who is None:
        return None
    if isinstance(who, Client):
        return who.node.id, who.id
    if not isinstance(who, Member):
        raise ConfigError(
            f"exclude must be a Client or an item of members(), got {short_repr(who)}"
        )
    check_recipient(who)
    if who.node == ANYBODY:  # no node has this id, and peers reject a frame that names it
        return None
    return who.node, who.id


def key_bytes(key: object) -> bytes:
    """Return the bytes of a routing key that are hashed: see "Keys" in docs/dev/protocol.md."""
    if isinstance(key, str):
        return key.encode(errors="surrogatepass")
    if isinstance(key, bytes):
        return key
    if isinstance(key, int) and not isinstance(key, bool):
        with suppress(ValueError):  # Python refuses to format an int with thousands of digits
            return b"%d" % key
    raise ConfigError(f"key must be a str, bytes or an int, got {short_repr(key)}")


def in_ms(max_age_s: float) -> int:
    """Return the age limit in milliseconds for the wire."""
    check_seconds("max_age_s", max_age_s)
    return int(min(ceil(1000 * max_age_s), U32_MAX))
