"""Messages as bytes. Encoding trusts the caller; the format stands in `codec`."""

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
    """Messages and headers as bytes. One per thread: it reuses one packer.

    It does not check: who builds a message keeps to the limits above, or no peer takes it.
    """

    __slots__ = ("_pack",)

    def __init__(self) -> None:
        packer = msgpack.Packer(autoreset=True, use_bin_type=True)
        self._pack: Callable[[object], bytes] = packer.pack

    header = staticmethod(pack_header)

    def message(self, message: Message) -> bytes:
        """One record, to be shared by all frames that carry it."""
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
        """The record of a `Publication`, without the cost of making one first."""
        if after:
            said = Publication(scope, channel, payload, sender, dict(headers or {}), exclude, after)
            return self.message(said)
        but = None if exclude is None else (bytes.fromhex(exclude[0]), exclude[1])
        return self._pack((_PUBLICATION, scope, channel, payload, sender, headers or {}, but))

    def publications(self, scope: str, channel: str, payloads: Sequence[bytes]) -> bytes:
        """The record of a `Publications`, likewise."""
        return self._pack((_PUBLICATIONS, scope, channel, payloads))

    def picked(
        self, said: Addressed, group: str, client: str, after: tuple[Delta, ...] = ()
    ) -> bytes:
        """The record of `said` for that client of that group, without the cost of a copy of it."""
        return self._pack(_picked(said, group, client, after))


def _picked(
    said: Addressed, group: str, client: str, after: tuple[Delta, ...]
) -> tuple[object, ...]:
    but = None if said.exclude is None else (bytes.fromhex(said.exclude[0]), said.exclude[1])
    ahead = _chunks([_delta(delta) for delta in after]) if after else ()
    where = said.scope, said.channel, client
    return _PICKED, group, ahead, said.counter, *where, said.payload, said.headers, but


def frame(header_bytes: bytes, records: Sequence[bytes]) -> bytes:
    """A frame of records that were encoded before, by whomever. At most `RECORDS_MAX` of them."""
    n = len(records)
    if n < 16:
        claim = (0x90 | n).to_bytes(1, "big")
    elif n < 65_536:
        claim = b"\xdc" + n.to_bytes(2, "big")
    else:
        claim = b"\xdd" + n.to_bytes(4, "big")
    return b"".join((header_bytes, claim, *records))


def chunk(number: int, size: int, at: int, data: bytes | memoryview) -> bytes:
    """The record of a `Chunk`: one copy of these bytes, and no packer."""
    head = _CHUNK.pack(0x95, int(Kind.CHUNK), 0xCE, number, 0xCE, size, 0xCE, at, 0xC6, len(data))
    return b"".join((head, data))


def _record(message: Message) -> tuple[object, ...]:
    match message:
        case Publication(scope, channel, payload, sender, headers, exclude, after):
            but = None if exclude is None else (bytes.fromhex(exclude[0]), exclude[1])
            if after:
                ahead = _chunks([_delta(delta) for delta in after])
                whole = (ahead, scope, channel, payload, sender, headers, but)
                return Kind.PUBLICATION_AFTER, *whole
            return Kind.PUBLICATION, scope, channel, payload, sender, headers, but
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
        case RelayedAck(nonce, target, maybe, refused):
            said = None if maybe is None else _info(maybe)
            return Kind.RELAYED_ACK, nonce, bytes.fromhex(target), said, refused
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
        case Request() as said:
            to = said.scope, said.channel, said.client
            asked = said.id, said.within_ms, said.counter
            return Kind.REQUEST, *asked, *to, said.payload, said.headers
        case Reply(counter, id_, payload, headers):
            return Kind.REPLY, id_, counter, payload, headers
        case Invite(counter, scope, channel, client, meta, group):
            return Kind.INVITE, counter, scope, channel, client, meta, group
        case Addressed(counter, scope, channel, client, payload, headers, exclude, group, after):
            but = None if exclude is None else (bytes.fromhex(exclude[0]), exclude[1])
            if group:
                return _picked(message, group, client, after)
            return Kind.ADDRESSED, counter, scope, channel, client, payload, headers, but
        case Terms(table, lowest, stamp):
            return Kind.TERMS, table, lowest, stamp
        case Answers(table, stamp, ranges):
            return Kind.ANSWERS, table, stamp, _u64s(tuple(chain.from_iterable(ranges)))
        case Rows(scope, root, rows, reply, stamp):
            told = None if rows is None else _chunks([_row(row) for row in rows])
            return Kind.ROWS, scope, root, told, reply, stamp
        case Ask(scope, id_, writes):
            return Kind.ASK, scope, id_, _chunks([_writes(part) for part in writes])
        case Seen(scope, id_, seen):
            return Kind.SEEN, scope, id_, seen
        case Marks(scope, since, version, present, absent):
            return Kind.MARKS, scope, since, version, present, absent
        case Follow(scope, channel, row, groups_only):
            return Kind.FOLLOW, scope, channel, _row(row), groups_only
        case Members(scope, channel, delta, more):
            return Kind.MEMBERS, scope, channel, _delta(delta), more
        case Pull(scope, owner, ranges, id_):
            return Kind.PULL, scope, bytes.fromhex(owner), _u64s(ranges), id_
        case Sums(scope, owner, ranges, sums):
            return Kind.SUMS, scope, bytes.fromhex(owner), _u64s(ranges), _u64s(sums)
        case Live(scope, owner, ranges, seqs):
            rising = sorted(seqs)
            updated = [x for seq in rising if (x := seqs[seq])]
            where = [seq for seq in rising if seqs[seq]]
            versions = _u64s(tuple(chain.from_iterable(zip(where, updated, strict=True))))
            return (
                Kind.LIVE,
                scope,
                bytes.fromhex(owner),
                _u64s(ranges),
                _u64s(tuple(rising)),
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


def _row(row: DigestEntry) -> tuple[object, ...]:
    return bytes.fromhex(row.owner), _u64s(row.ranges), row.count, row.sum


def _u64s(numbers: tuple[int, ...]) -> bytes:
    if len(numbers) == 2:  # the single run of a young life
        return PAIR.pack(*numbers)
    return pack(f">{len(numbers)}Q", *numbers)


def _chunks(items: Sequence[object]) -> list[Sequence[object]]:
    if len(items) <= CHUNK:
        return [items] if items else []
    return [items[at : at + CHUNK] for at in range(0, len(items), CHUNK)]
