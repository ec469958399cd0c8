"""Encoding of messages, without validation. `codec` describes the format."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from struct import Struct, pack
from typing import Final, assert_never

import msgpack  # type: ignore[import-untyped,unused-ignore]

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.crdt.token import Writes
from crdtpubsub.names import NodeId
from crdtpubsub.wire.entries import flat_entries
from crdtpubsub.wire.header import pack_header
from crdtpubsub.wire.kind import Kind
from crdtpubsub.wire.limits import CHUNK, PAIR
from crdtpubsub.wire.messages import (
    Accuse,
    Ack,
    Addressed,
    Age,
    Answers,
    Ask,
    Chunk,
    Deltas,
    Departed,
    DigestEntry,
    Echo,
    Facts,
    Follow,
    Goodbye,
    Hello,
    Invite,
    Live,
    Marks,
    Members,
    Message,
    NodeInfo,
    Probe,
    ProbeFor,
    Publication,
    Publications,
    Pull,
    RelayedAck,
    Reply,
    Request,
    Rows,
    Seen,
    Sums,
    Taken,
    Terms,
    Welcome,
)

__all__ = ["Encoder", "chunk", "frame"]

_PUBLICATION: Final = int(Kind.PUBLICATION)
_PUBLICATIONS: Final = int(Kind.PUBLICATIONS)
_PICKED: Final = int(Kind.PICKED)
_CHUNK: Final = Struct(">BBBIBIBIBI")  # an array of 5: a small int, three u32, the start of a bin


class Encoder:
    """Encodes messages and headers. Not thread-safe: it reuses one packer.

    The caller must respect `wire/limits.py`, or peers reject the frame.
    """

    __slots__ = ("_pack",)

    def __init__(self) -> None:
        packer = msgpack.Packer(autoreset=True, use_bin_type=True)
        self._pack: Callable[[object], bytes] = packer.pack

    header = staticmethod(pack_header)

    def message(self, message: Message) -> bytes:
        """Encode `message` as a record, which any number of frames can share."""
        return self._pack(_record(message))

    def publication(
        self,
        scope: str,
        channel: str,
        payload: bytes,
        *,
        sender: str = "",
        headers: Mapping[str, str] | None = None,
        exclude: tuple[NodeId, str] | None = None,
        after: tuple[Delta, ...] = (),
    ) -> bytes:
        """Encode a `Publication` without the cost of constructing one."""
        if after:
            message = Publication(
                scope, channel, payload, sender, dict(headers or {}), exclude, after
            )
            return self.message(message)
        excluded = None if exclude is None else (bytes.fromhex(exclude[0]), exclude[1])
        return self._pack((_PUBLICATION, scope, channel, payload, sender, headers or {}, excluded))

    def publications(self, scope: str, channel: str, payloads: Sequence[bytes]) -> bytes:
        """Encode a `Publications` without the cost of constructing one."""
        return self._pack((_PUBLICATIONS, scope, channel, payloads))

    def picked(
        self, message: Addressed, group: str, client: str, after: tuple[Delta, ...] = ()
    ) -> bytes:
        """Encode `message` for one client of a queue group, without copying `message`."""
        return self._pack(_picked(message, group, client, after))


def _picked(
    message: Addressed, group: str, client: str, after: tuple[Delta, ...]
) -> tuple[object, ...]:
    excluded = (
        None if message.exclude is None else (bytes.fromhex(message.exclude[0]), message.exclude[1])
    )
    packed_after = _chunks([_delta(delta) for delta in after]) if after else ()
    destination = message.scope, message.channel, client
    return (
        _PICKED,
        group,
        packed_after,
        message.counter,
        *destination,
        message.payload,
        message.headers,
        excluded,
    )


def frame(header_bytes: bytes, records: Sequence[bytes]) -> bytes:
    """Join a header and at most `RECORDS_MAX` encoded records into a frame."""
    n = len(records)
    if n < 16:
        array_header = (0x90 | n).to_bytes(1, "big")
    elif n < 65_536:
        array_header = b"\xdc" + n.to_bytes(2, "big")
    else:
        array_header = b"\xdd" + n.to_bytes(4, "big")
    return b"".join((header_bytes, array_header, *records))


def chunk(number: int, size: int, at: int, data: bytes | memoryview) -> bytes:
    """Encode a `Chunk`. Bypassing the packer copies `data` only once."""
    head = _CHUNK.pack(0x95, int(Kind.CHUNK), 0xCE, number, 0xCE, size, 0xCE, at, 0xC6, len(data))
    return b"".join((head, data))


def _record(message: Message) -> tuple[object, ...]:
    match message:
        case Publication(scope, channel, payload, sender, headers, exclude, after):
            excluded = None if exclude is None else (bytes.fromhex(exclude[0]), exclude[1])
            if after:
                packed_after = _chunks([_delta(delta) for delta in after])
                fields = (packed_after, scope, channel, payload, sender, headers, excluded)
                return Kind.PUBLICATION_AFTER, *fields
            return Kind.PUBLICATION, scope, channel, payload, sender, headers, excluded
        case Age(waited_ms, max_ms):
            return Kind.AGE, waited_ms, max_ms
        case Publications(scope, channel, payloads):
            return Kind.PUBLICATIONS, scope, channel, payloads
        case Deltas(scope, deltas, answers, more):
            return Kind.DELTAS, scope, _chunks([_delta(d) for d in deltas]), answers, more
        case Hello(info, nonce, capabilities):
            return Kind.HELLO, _info(info), nonce, capabilities
        case Welcome(echo, nonce, info, known):
            return Kind.WELCOME, echo, nonce, _info(info), _infos(known)
        case Echo(echo):
            return Kind.ECHO, echo
        case Goodbye():
            return (Kind.GOODBYE,)
        case Probe(nonce, infos):
            return Kind.PROBE, nonce, _infos(infos)
        case Ack(nonce, info):
            return Kind.ACK, nonce, _info(info)
        case ProbeFor(nonce, target, through):
            return Kind.PROBE_FOR, nonce, bytes.fromhex(target), bytes.fromhex("".join(through))
        case RelayedAck(nonce, target, target_info, refused):
            packed_info = None if target_info is None else _info(target_info)
            return Kind.RELAYED_ACK, nonce, bytes.fromhex(target), packed_info, refused
        case Facts(infos):
            return Kind.FACTS, _infos(infos)
        case Accuse(target, incarnation, opinion):
            return Kind.ACCUSE, bytes.fromhex(target), incarnation, opinion
        case Departed(nodes):
            return Kind.DEPARTED, bytes.fromhex("".join(nodes))
        case Taken(link, seq):
            return Kind.TAKEN, link, seq
        case Chunk(number, size, at, data):
            return Kind.CHUNK, number, size, at, data
        case Request() as request:
            to = request.scope, request.channel, request.client
            numbers = request.id, request.within_ms, request.counter
            return Kind.REQUEST, *numbers, *to, request.payload, request.headers
        case Reply(counter, id_, payload, headers):
            return Kind.REPLY, id_, counter, payload, headers
        case Invite(counter, scope, channel, client, meta, group):
            return Kind.INVITE, counter, scope, channel, client, meta, group
        case Addressed(counter, scope, channel, client, payload, headers, exclude, group, after):
            excluded = None if exclude is None else (bytes.fromhex(exclude[0]), exclude[1])
            if group:
                return _picked(message, group, client, after)
            return Kind.ADDRESSED, counter, scope, channel, client, payload, headers, excluded
        case Terms(table, lowest, stamp):
            return Kind.TERMS, table, lowest, stamp
        case Answers(table, stamp, ranges):
            return Kind.ANSWERS, table, stamp, _u64s(tuple(chain.from_iterable(ranges)))
        case Rows(scope, root, entries, reply, stamp):
            packed_entries = (
                None if entries is None else _chunks([_digest_entry(entry) for entry in entries])
            )
            return Kind.ROWS, scope, root, packed_entries, reply, stamp
        case Ask(scope, id_, writes):
            return Kind.ASK, scope, id_, _chunks([_writes(part) for part in writes])
        case Seen(scope, id_, seen):
            return Kind.SEEN, scope, id_, seen
        case Marks(scope, since, version, present, absent):
            return Kind.MARKS, scope, since, version, present, absent
        case Follow(scope, channel, entry, groups_only):
            return Kind.FOLLOW, scope, channel, _digest_entry(entry), groups_only
        case Members(scope, channel, delta, list_end):
            return Kind.MEMBERS, scope, channel, _delta(delta), list_end
        case Pull(scope, owner, ranges, id_):
            return Kind.PULL, scope, bytes.fromhex(owner), _u64s(ranges), id_
        case Sums(scope, owner, ranges, sums):
            return Kind.SUMS, scope, bytes.fromhex(owner), _u64s(ranges), _u64s(sums)
        case Live(scope, owner, ranges, seqs):
            sorted_seqs = sorted(seqs)
            updated = [x for seq in sorted_seqs if (x := seqs[seq])]
            updated_seqs = [seq for seq in sorted_seqs if seqs[seq]]
            versions = _u64s(tuple(chain.from_iterable(zip(updated_seqs, updated, strict=True))))
            return (
                Kind.LIVE,
                scope,
                bytes.fromhex(owner),
                _u64s(ranges),
                _u64s(tuple(sorted_seqs)),
                versions,
            )
        case _:
            assert_never(message)


def _info(info: NodeInfo) -> tuple[object, ...]:
    return bytes.fromhex(info.node), info.name, info.endpoint, info.incarnation, info.scopes


def _infos(infos: tuple[NodeInfo, ...]) -> list[Sequence[object]]:
    return _chunks([_info(info) for info in infos])


def _delta(delta: Delta) -> tuple[object, ...]:
    flat: list[object] = []
    for seq, extra in delta.extras.items():
        flat += (seq, *extra)
    entries = flat_entries(delta.entries)
    return bytes.fromhex(delta.owner), _u64s(delta.ranges), _chunks(entries), _chunks(flat)


def _writes(part: Writes) -> tuple[object, ...]:
    updates = tuple(chain.from_iterable(part.updates))
    owner = bytes.fromhex(part.owner)
    return owner, part.top, _u64s(part.written), _u64s(part.removed), _u64s(updates)


def _digest_entry(entry: DigestEntry) -> tuple[object, ...]:
    return bytes.fromhex(entry.owner), _u64s(entry.ranges), entry.count, entry.sum


def _u64s(numbers: tuple[int, ...]) -> bytes:
    if len(numbers) == 2:  # fast path: a single range
        return PAIR.pack(*numbers)
    return pack(f">{len(numbers)}Q", *numbers)


def _chunks(items: Sequence[object]) -> list[Sequence[object]]:
    if len(items) <= CHUNK:
        return [items] if items else []
    return [items[at : at + CHUNK] for at in range(0, len(items), CHUNK)]
