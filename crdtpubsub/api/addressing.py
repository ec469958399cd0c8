"""Conversion of the `to`, `exclude`, `max_age_s` and `headers` arguments of a message."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil

from crdtpubsub.api.client import Client
from crdtpubsub.api.types import Address, Member, check_who
from crdtpubsub.api.validation import check_headers, check_seconds
from crdtpubsub.errors import ConfigError, shown
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from crdtpubsub.runtime import To
from crdtpubsub.wire.limits import U32_MAX

__all__ = ["checked", "excluded", "in_ms", "target_of"]


def target_of(scope: str, who: Member | Address) -> To:
    """Return the destination of a member of `scope`, or of an address."""
    if isinstance(who, Member):
        check_who(who)
        return To(scope, who.channel, who.node, who.id)
    if isinstance(who, Address):
        check_who(who)
        return To(DEFAULT_SCOPE, "", who.node, who.client)  # every node has the default scope
    raise ConfigError(
        f"to must be a Member or an Address (from Address.parse(text)), got {shown(who)}"
    )


def excluded(who: Client | Member | None) -> tuple[NodeId, str] | None:
    """Return the owner and the id of the excluded client, or None."""
    if who is None:
        return None
    if isinstance(who, Client):
        return who.node.id, who.id
    if not isinstance(who, Member):
        raise ConfigError(f"exclude must be a Client or an item of members(), got {shown(who)}")
    check_who(who)
    return who.node, who.id


def in_ms(max_age_s: float | None) -> int:
    """Return the age limit in milliseconds for the wire, where 0 means no limit."""
    if max_age_s is None:
        return 0
    check_seconds("max_age_s", max_age_s)
    return int(min(ceil(1000 * max_age_s), U32_MAX))


def checked(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Validate and return the headers; None gives an empty dict."""
    return {} if headers is None else check_headers(headers)
