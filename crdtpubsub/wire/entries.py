"""The entries of a delta on the wire: a list, and no map.

msgpack interns the keys of maps. Each client id would lie in a table of Python's for as long as
somebody holds it, a fifth of what a membership weighs; with early releases of 3.12, for ever.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import Any, Final

from crdtpubsub.names import NAME_BYTES_MAX, is_name
from crdtpubsub.wire.errors import bad, refuse
from crdtpubsub.wire.fields import check_types

__all__ = ["flat_entries", "read_entries"]

Entries = dict[str, dict[str, int]]
"""Channel -> client -> birth."""

CHANNELS_MAX: Final = 65_536
CLIENTS_MAX: Final = 4096
"""Names that are kept, each to be one object for many memberships: a client joins its channels one
after the other, and a channel is joined again and again. Of more all are forgotten."""

_PLAIN: Final = bytes(range(0x20, 0x7F))
"""Bytes that any name may hold. To delete them is the fastest look at all of a text."""

_channels: Final[dict[str, str]] = {}
_clients: Final[dict[str, str]] = {}


def flat_entries(entries: Mapping[str, Mapping[str, int]]) -> list[object]:
    """Channel, how many clients; each of them, and its birth; channel, how many ..."""
    flat: list[object] = []
    for channel, clients in entries.items():
        flat += (channel, len(clients))
        flat += chain.from_iterable(clients.items())
    return flat


def read_entries(flat: list[Any]) -> tuple[Entries, list[int]]:
    """The entries, and all their births: some numbers, which the caller checks."""
    names, numbers = flat[0::2], flat[1::2]
    if len(names) != len(numbers):
        refuse("entries do not come in twos")
    check_types("name", names, str)
    check_types("number of clients, or birth", numbers, int)
    if "".join(names).encode().translate(None, _PLAIN) or max(map(len, names)) > NAME_BYTES_MAX:
        _check_names(names)
    if len(_clients) > CLIENTS_MAX:
        _clients.clear()
    if len(_channels) > CHANNELS_MAX:
        _channels.clear()
    entries: Entries = {}
    seqs: list[int] = []
    at = 0
    while at < len(names):
        channel, first, end = names[at], at + 1, at + 1 + numbers[at]
        if end <= first or end > len(names) or channel in entries or not channel:
            refuse("a channel without a name, or twice, or with fewer clients than it says")
        clients, born = names[first:end], numbers[first:end]
        shared = map(_clients.setdefault, clients, clients)
        entries[_channels.setdefault(channel, channel)] = dict(zip(shared, born, strict=True))
        seqs += born
        at = end
    if sum(map(len, entries.values())) != len(seqs):
        refuse("a client that comes twice in a channel")
    return entries, seqs


def _check_names(names: list[str]) -> None:
    """One by one, where not all of them are plain. '' stands for a channel that was declared."""
    for name in names:
        if name and not is_name(name):
            bad("name", name)
