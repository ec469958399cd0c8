"""Encoding of the entries of a delta, as a flat list instead of a map.

msgpack interns map keys. Each client id would stay in Python's intern table while it is referenced
(forever in early releases of 3.12), which costs a fifth of the memory of a membership.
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
"""Channel -> client -> sequence number."""

CHANNELS_MAX: Final = 65_536
CLIENTS_MAX: Final = 4096
"""Sizes of the caches that let many memberships share one `str` per name: a client joins its
channels one after another, and a channel is joined repeatedly. A full cache is cleared."""

_PRINTABLE_ASCII: Final = bytes(range(0x20, 0x7F))
"""Bytes that are valid in any name. Deleting them with `translate` is the fastest scan."""

_channels: Final[dict[str, str]] = {}
_clients: Final[dict[str, str]] = {}


def flat_entries(entries: Mapping[str, Mapping[str, int]]) -> list[object]:
    """Flatten `entries` to: channel, client count, client, seq, client, seq, ..., channel, ..."""
    flat: list[object] = []
    for channel, clients in entries.items():
        flat += (channel, len(clients))
        flat += chain.from_iterable(clients.items())
    return flat


def read_entries(flat: list[Any]) -> tuple[Entries, list[int]]:
    """Return the entries and all their sequence numbers. The caller validates the numbers."""
    names, numbers = flat[0::2], flat[1::2]
    if len(names) != len(numbers):
        refuse("entries do not come in twos")
    check_types("name", names, str)
    check_types("number of clients, or sequence number", numbers, int)
    if (
        "".join(names).encode().translate(None, _PRINTABLE_ASCII)
        or max(map(len, names)) > NAME_BYTES_MAX
    ):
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
        clients, client_seqs = names[first:end], numbers[first:end]
        shared = map(_clients.setdefault, clients, clients)
        entries[_channels.setdefault(channel, channel)] = dict(
            zip(shared, client_seqs, strict=True)
        )
        seqs += client_seqs
        at = end
    if sum(map(len, entries.values())) != len(seqs):
        refuse("a client that comes twice in a channel")
    return entries, seqs


def _check_names(names: list[str]) -> None:
    """Validate names one by one (the slow path). The client id '' marks a declared channel."""
    for name in names:
        if name and not is_name(name):
            bad("name", name)
