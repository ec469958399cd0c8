"""Validation of a decoded `Delta`, whose types the decoder has checked. It raises `FrameError`.

The *entries* of a delta are its live memberships, each with the sequence number (*seq*) of its
join. An *extra* has the further data of a membership that is not plain.
"""

from typing import Final

from crdtpubsub._crdt.delta import PLAIN, Delta, Extra, shared_extra
from crdtpubsub._protocol.wire.errors import bad, refuse
from crdtpubsub._protocol.wire.fields import check_inside, check_name, check_node_id, check_ranges
from crdtpubsub._protocol.wire.limits import META_BYTES_MAX, U32_MAX
from crdtpubsub.names import DECLARATION, NAME_BYTES_MAX, is_name

CHANNELS_MAX: Final = 65_536
CLIENTS_MAX: Final = 4096
"""Sizes of the caches that let many memberships share one `str` per name: a client joins its
channels one after another, and a channel is joined repeatedly. A full cache is cleared."""

_PRINTABLE_ASCII: Final = bytes(range(0x20, 0x7F))
"""Bytes that are valid in any name. Deleting them with `translate` is the fastest scan."""

_channels: Final[dict[str, str]] = {}
_clients: Final[dict[str, str]] = {}


def check_delta(delta: Delta) -> None:
    """Validate a delta that was just decoded, and replace its names by equal, shared ones."""
    check_node_id(delta.owner)
    check_ranges(delta.ranges)
    if not delta.entries and not delta.extras:  # only removals
        return
    seqs = _check_entries(delta.entries)
    live = set(seqs)
    if len(live) != len(seqs):
        refuse("a sequence number is listed twice")
    seqs.sort()  # this is cheap, because each channel's seqs arrive sorted
    check_inside(seqs, delta.ranges)
    if delta.extras:
        _check_extras(delta.extras, live)


def _check_entries(entries: dict[str, dict[str, int]]) -> list[int]:
    """Check the names, share them, and return all seqs."""
    names = [*entries]
    seqs: list[int] = []
    for clients in entries.values():
        names += clients
        seqs += clients.values()
    if "" in entries or not entries or not all(entries.values()):
        refuse("a channel without a name, or without entries")
    # A shortcut: short names of printable ASCII are valid, so one scan usually checks them all.
    unusual_bytes = "".join(names).encode().translate(None, _PRINTABLE_ASCII)
    if unusual_bytes or max(map(len, names)) > NAME_BYTES_MAX:
        for name in names:
            if name != DECLARATION and not is_name(name):
                bad("name", name)
    _share_names(entries)
    return seqs


def _share_names(entries: dict[str, dict[str, int]]) -> None:
    if len(_clients) > CLIENTS_MAX:
        _clients.clear()
    if len(_channels) > CHANNELS_MAX:
        _channels.clear()
    decoded = [*entries.items()]
    entries.clear()
    for channel, clients in decoded:
        # `setdefault(name, name)` returns the cached `str` that equals the name, if there is one.
        shared_clients = map(_clients.setdefault, clients, clients, strict=True)
        shared_channel = _channels.setdefault(channel, channel)
        entries[shared_channel] = dict(zip(shared_clients, clients.values(), strict=True))


def _check_extras(extras: dict[int, Extra], live: set[int]) -> None:
    """Check the extras, and let equal ones share an object where that is cheap."""
    if not live.issuperset(extras):
        refuse("an extra of a sequence number that is not listed")
    previous = None
    for seq, extra in extras.items():
        if previous is None or extra != previous:  # neighbours in a burst are often equal
            _check_extra(extra)
            has_only_traits = not (extra.version or extra.group or extra.meta)
            previous = shared_extra(extra.traits) if has_only_traits else extra
        extras[seq] = previous


def _check_extra(extra: Extra) -> None:
    if not 0 <= extra.version <= U32_MAX:
        bad("version", extra.version)
    if len(extra.meta) > META_BYTES_MAX:
        refuse(f"metadata beyond {META_BYTES_MAX} bytes")
    if extra.group:
        check_name("queue group", extra.group)
    if extra.traits.is_pattern and extra.traits.visible:
        refuse("a pattern that is visible")
    if extra == PLAIN:  # senders omit it
        refuse("an extra that says nothing")
