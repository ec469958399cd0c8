"""Conversion of unpacked records to validated messages. `codec` describes the format."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from operator import lt
from typing import Any, Final

from crdtpubsub.crdt.delta import PLAIN, Delta, Extra
from crdtpubsub.crdt.intervals import pairs
from crdtpubsub.crdt.token import TOKEN_NUMBERS_MAX, numbers
from crdtpubsub.wire import confirmed_reader, fields
from crdtpubsub.wire.entries import read_entries
from crdtpubsub.wire.errors import bad, refuse
from crdtpubsub.wire.kind import Kind
from crdtpubsub.wire.limits import (
    ENDPOINT_BYTES_MAX,
    META_BYTES_MAX,
    RECORD_BYTES_MAX,
    RECORDS_MAX,
    SCOPES_MAX,
    SEQ_MAX,
    U32_MAX,
    U64_MAX,
)
from crdtpubsub.wire.messages import (
    Accuse,
    Ack,
    Addressed,
    Age,
    Ask,
    Chunk,
    Deltas,
    Departed,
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
    Opinion,
    Probe,
    ProbeFor,
    Publication,
    Publications,
    Pull,
    RelayedAck,
    Request,
    Rows,
    Seen,
    Sums,
    Taken,
    Welcome,
)
from crdtpubsub.wire.parts import read_digest_entry, read_writes

__all__ = ["reader"]

_CACHED_SCOPES_MAX: Final = 4
"""Node info with more scopes is not cached: 1024 entries could take 16 MB."""


def reader() -> Callable[[object], Message | None]:
    """Return a function that converts the records of one frame to messages.

    The function returns None for an unknown kind. For an invalid record it raises `FrameError` or
    any other exception.
    """
    return _Reader().read


class _Reader:
    """Validates the records of one frame, checking each distinct name only once.

    The method for each kind takes a record of the right arity, and raises if a field is invalid.
    """

    __slots__ = ("_names", "_payload_count")

    def __init__(self) -> None:
        self._payload_count = 0
        self._names: dict[object, str] = {}

    def read(self, record: object) -> Message | None:
        """Return the message in `record`, or None if its kind is unknown."""
        if type(record) is not tuple or not record or type(kind := record[0]) is not int:
            refuse("a record is no array that starts with its kind")
        if (entry := _READERS.get(kind)) is None:
            return None
        if len(record) != entry[0]:
            refuse(f"a record of kind {kind} has {len(record)} items, not {entry[0]}")
        return entry[1](self, record)

    # ---------------------------------------------------------------- records

    def publication(self, record: tuple[Any, ...]) -> Publication:
        _, scope, channel, payload, sender, headers, exclude = record
        known = self._names.get
        scope = known(scope) or self._name("scope", scope)
        channel = known(channel) or self._name("channel", channel)
        if (
            type(payload) is bytes
            and sender == ""
            and type(headers) is dict
            and not headers
            and exclude is None
        ):  # nearly always
            return Publication(scope, channel, payload, "", headers)
        if type(payload) is not bytes:  # its length is limited by the unpacker
            bad("payload", payload)
        if sender or sender != "":
            sender = known(sender) or self._name("client id", sender)
        if headers or type(headers) is not dict:
            fields.check_headers(headers)
        if exclude is not None:
            if type(exclude) is not tuple or len(exclude) != 2:
                bad("member to exclude", exclude)
            exclude = (fields.node_id(exclude[0]), self._name("client id", exclude[1]))
        return Publication(scope, channel, payload, sender, headers, exclude)

    def publications(self, record: tuple[Any, ...]) -> Publications:
        _, scope, channel, payloads = record
        if type(payloads) is not tuple or not payloads:  # the unpacker limits both lengths
            bad("list of payloads", payloads)
        fields.check_types("payload", payloads, bytes)
        self._payload_count += len(payloads)
        if self._payload_count > RECORDS_MAX:
            refuse(f"more than {RECORDS_MAX} payloads")
        return Publications(self._name("scope", scope), self._name("channel", channel), payloads)

    def age(self, record: tuple[Any, ...]) -> Age:
        _, waited_ms, max_ms = record
        return Age(
            fields.number("age", waited_ms, U32_MAX), fields.number("age limit", max_ms, U32_MAX)
        )

    def addressed(self, record: tuple[Any, ...]) -> Addressed:
        _, counter, scope, channel, client, payload, headers, exclude = record
        if type(payload) is not bytes:
            bad("payload", payload)
        if channel or channel != "":
            channel = self._name("channel", channel)
        if client or client != "":
            client = self._name("client id", client)
        if not channel and not client:
            refuse("addressed to nobody")
        fields.check_headers(headers)
        if exclude is not None:
            if type(exclude) is not tuple or len(exclude) != 2:
                bad("member to exclude", exclude)
            exclude = (fields.node_id(exclude[0]), self._name("client id", exclude[1]))
        number = fields.number("counter", counter, U64_MAX)
        scope = self._name("scope", scope)
        return Addressed(number, scope, channel, client, payload, headers, exclude)

    def request(self, record: tuple[Any, ...]) -> Request:
        return confirmed_reader.request(record, self.addressed)

    def invite(self, record: tuple[Any, ...]) -> Invite:
        return confirmed_reader.invite(record, self._name)

    def deltas(self, record: tuple[Any, ...]) -> Deltas:
        _, scope, deltas, answers, more = record
        return Deltas(
            self._name("scope", scope),
            tuple([self._delta(delta) for delta in fields.unchunked(deltas)]),
            fields.number("pull id", answers, U64_MAX),
            fields.flag(more),
        )

    def hello(self, record: tuple[Any, ...]) -> Hello:
        _, info, nonce, capabilities = record
        return Hello(
            self._info(info), fields.nonce(nonce), fields.number("set", capabilities, U64_MAX)
        )

    def welcome(self, record: tuple[Any, ...]) -> Welcome:
        _, echo, nonce, info, known = record
        return Welcome(
            fields.nonce(echo), fields.nonce(nonce), self._info(info), self._infos(known)
        )

    def echo(self, record: tuple[Any, ...]) -> Echo:
        return Echo(fields.nonce(record[1]))

    def goodbye(self, _record: tuple[Any, ...]) -> Goodbye:
        return Goodbye()

    def probe(self, record: tuple[Any, ...]) -> Probe:
        return Probe(fields.nonce(record[1]), self._infos(record[2]))

    def ack(self, record: tuple[Any, ...]) -> Ack:
        return Ack(fields.nonce(record[1]), self._info(record[2]))

    def probe_for(self, record: tuple[Any, ...]) -> ProbeFor:
        _, nonce, target, through = record
        return ProbeFor(fields.nonce(nonce), fields.node_id(target), fields.node_ids(through))

    def relayed_ack(self, record: tuple[Any, ...]) -> RelayedAck:
        _, nonce, target, info, refused = record
        target_info = None if info is None else self._info(info)
        return RelayedAck(
            fields.nonce(nonce), fields.node_id(target), target_info, fields.flag(refused)
        )

    def facts(self, record: tuple[Any, ...]) -> Facts:
        return Facts(self._infos(record[1]))

    def taken(self, record: tuple[Any, ...]) -> Taken:
        _, link, seq = record
        return Taken(fields.number("link", link, U32_MAX), fields.number("seq", seq, U64_MAX))

    def chunk(self, record: tuple[Any, ...]) -> Chunk:
        _, id_, size, at, data = record
        if type(data) is not bytes or not data:
            bad("part of a record", data)
        fields.number("size", size, RECORD_BYTES_MAX)
        if fields.number("place", at, RECORD_BYTES_MAX) + len(data) > size:
            refuse("a chunk beyond the end of its record")
        return Chunk(fields.number("id", id_, U32_MAX), size, at, data)

    def accuse(self, record: tuple[Any, ...]) -> Accuse:
        _, target, incarnation, opinion = record
        return Accuse(
            fields.node_id(target),
            fields.number("incarnation", incarnation, U32_MAX),
            Opinion(fields.number("opinion", opinion, max(Opinion))),
        )

    def departed(self, record: tuple[Any, ...]) -> Departed:
        return Departed(fields.node_ids(record[1]))

    def rows(self, record: tuple[Any, ...]) -> Rows:
        _, scope, root, rows, reply, stamp = record
        return Rows(
            self._name("scope", scope),
            fields.number("root", root, U64_MAX),
            None
            if rows is None
            else tuple([read_digest_entry(entry) for entry in fields.unchunked(rows)]),
            fields.flag(reply),
            fields.number("stamp", stamp, U32_MAX),
        )

    def ask(self, record: tuple[Any, ...]) -> Ask:
        _, scope, id_, parts = record
        writes = tuple([read_writes(part) for part in fields.unchunked(parts)])
        if numbers(writes) > TOKEN_NUMBERS_MAX:
            refuse(f"a question of more than {TOKEN_NUMBERS_MAX} numbers")
        return Ask(self._name("scope", scope), fields.number("id", id_, U32_MAX), writes)

    def seen(self, record: tuple[Any, ...]) -> Seen:
        _, scope, id_, seen = record
        return Seen(
            self._name("scope", scope), fields.number("id", id_, U32_MAX), fields.flag(seen)
        )

    def marks(self, record: tuple[Any, ...]) -> Marks:
        _, scope, since, version, present, absent = record
        for packed in (present, absent):
            if type(packed) is not bytes or len(packed) % 4:
                bad("sequence of marks", packed)
        fields.number("version", version, SEQ_MAX)
        if fields.number("version", since, version) == version or (absent and not since):
            refuse("marks that change nothing, or say twice what is absent")
        return Marks(self._name("scope", scope), since, version, present, absent)

    def follow(self, record: tuple[Any, ...]) -> Follow:
        _, scope, channel, entry, groups_only = record
        return Follow(
            self._name("scope", scope),
            self._name("channel", channel),
            read_digest_entry(entry),
            fields.flag(groups_only),
        )

    def members(self, record: tuple[Any, ...]) -> Members:
        _, scope, channel, packed, list_end = record
        delta, channel = self._delta(packed), self._name("channel", channel)
        if delta.entries and [*delta.entries] != [channel]:
            refuse("members of another channel")
        fields.number("end of a list", list_end, SEQ_MAX)
        return Members(self._name("scope", scope), channel, delta, list_end)

    def publication_after(self, record: tuple[Any, ...]) -> Publication:
        after = tuple([self._delta(delta) for delta in fields.unchunked(record[1])])
        if not after:
            refuse("a publication after nothing")
        return replace(self.publication((record[0], *record[2:])), after=after)

    def picked(self, record: tuple[Any, ...]) -> Addressed:
        _, group, after, *rest = record
        message = self.addressed((record[0], *rest))
        if not message.channel or not message.client:
            refuse("a member of a queue group who is in no channel, or nobody")
        deltas = tuple([self._delta(delta) for delta in fields.unchunked(after)])
        return replace(message, group=self._name("queue group", group), after=deltas)

    def pull(self, record: tuple[Any, ...]) -> Pull:
        _, scope, owner, ranges, id_ = record
        return Pull(
            self._name("scope", scope),
            fields.node_id(owner),
            fields.ranges(ranges),
            fields.number("pull id", id_, U64_MAX),
        )

    def sums(self, record: tuple[Any, ...]) -> Sums:
        _, scope, owner, ranges, sums = record
        return Sums(
            self._name("scope", scope),
            fields.node_id(owner),
            fields.ranges(ranges),
            fields.u64s(sums),
        )

    def live(self, record: tuple[Any, ...]) -> Live:
        _, scope, owner, packed_ranges, packed_seqs, packed_versions = record
        ranges = fields.ranges(packed_ranges)
        seqs = fields.u64s(packed_seqs)
        if not all(map(lt, seqs, seqs[1:])):
            refuse("live sequence numbers do not rise")
        fields.check_inside(seqs, ranges)
        live = dict.fromkeys(seqs, 0)
        versions = fields.u64s(packed_versions)
        if len(versions) % 2 or not all(map(lt, versions[0::2], versions[2::2])):
            refuse("versions are not rising sequence numbers with one each")
        for seq, version in pairs(versions):
            if seq not in live:
                refuse(f"version of sequence number {seq}, which is not listed")
            if not 0 < version <= U32_MAX:
                bad("version to tell", version)
            live[seq] = version
        return Live(self._name("scope", scope), fields.node_id(owner), ranges, live)

    # ---------------------------------------------------------------- parts

    def _name(self, what: str, value: object) -> str:
        """Validate a name, and return one shared `str` for equal names."""
        if (known := self._names.get(value)) is not None:
            return known
        if type(value) is not str or (known := fields.known_name(value)) is None:
            bad(what, value)
        self._names[value] = known
        return known

    def _info(self, info: object) -> NodeInfo:
        if type(info) is not tuple or len(info) != 5:
            bad("node info", info)
        node, name, endpoint, incarnation, scopes = info
        if type(scopes) is not tuple or len(scopes) > SCOPES_MAX:
            bad("tuple of scopes", scopes)
        if len(scopes) <= _CACHED_SCOPES_MAX:  # gossip repeats the same node info often
            return _known_info(node, name, endpoint, incarnation, scopes)
        return self.read_info(node, name, endpoint, incarnation, scopes)

    def read_info(
        self, node: object, name: object, endpoint: object, incarnation: object, scopes: Any
    ) -> NodeInfo:
        if type(endpoint) is not str or not endpoint.isprintable():
            bad("endpoint", endpoint)
        if not 0 < len(endpoint.encode()) <= ENDPOINT_BYTES_MAX:
            bad("endpoint", endpoint)
        named = tuple([self._name("scope", scope) for scope in scopes])
        if any(a >= b for a, b in pairwise(named)):
            refuse("scopes are not sorted, or not unique")
        return NodeInfo(
            fields.node_id(node),
            self._name("name of a node", name),
            endpoint,
            fields.number("incarnation", incarnation, U32_MAX),
            named,
        )

    def _infos(self, infos: object) -> tuple[NodeInfo, ...]:
        return tuple([self._info(info) for info in fields.unchunked(infos)])

    def _delta(self, delta: object) -> Delta:
        if type(delta) is not tuple or len(delta) != 4:
            bad("delta", delta)
        owner, packed_ranges, packed_entries, packed_extras = delta
        ranges = fields.ranges(packed_ranges)
        entries, seqs = (
            read_entries(fields.unchunked(packed_entries)) if packed_entries != () else ({}, [])
        )
        live = set(seqs)
        if len(live) != len(seqs):
            refuse("a sequence number is listed twice")
        seqs.sort()  # they come sorted within a channel: cheaper than `min` and `max`
        fields.check_inside(seqs, ranges)
        extras = fields.unchunked(packed_extras)
        return Delta(
            fields.node_id(owner), ranges, entries, self._extras(extras, live) if extras else {}
        )

    def _extras(self, flat: list[Any], live: set[int]) -> dict[int, Extra]:
        if len(flat) % 4:
            refuse("extras do not come in fours")
        seqs, versions, groups, metas = (flat[i::4] for i in range(4))
        fields.check_types("seq", seqs, int)
        fields.check_types("version", versions, int)
        fields.check_types("queue group", groups, str)
        fields.check_types("metadata", metas, bytes)
        if not live.issuperset(seqs):
            refuse("an extra of a sequence number that is not listed")
        if min(versions) < 0 or max(versions) > U32_MAX:
            refuse("a version is out of range")
        if max(map(len, metas)) > META_BYTES_MAX:
            refuse(f"metadata beyond {META_BYTES_MAX} bytes")
        known = {group: group and self._name("queue group", group) for group in set(groups)}
        values = zip(versions, map(known.__getitem__, groups), metas, strict=True)
        extras: dict[int, Extra] = dict(zip(seqs, values, strict=True))
        if len(extras) != len(seqs):
            refuse("two extras of one sequence number")
        if PLAIN in extras.values():
            refuse("an extra that says nothing")
        return extras


@lru_cache(maxsize=1024, typed=True)  # typed: True and 1.0 equal 1, but are invalid incarnations
def _known_info(
    node: object, name: object, endpoint: object, incarnation: object, scopes: tuple[object, ...]
) -> NodeInfo:
    return _Reader().read_info(node, name, endpoint, incarnation, scopes)


_READERS: Final[dict[int, tuple[int, Callable[[_Reader, tuple[Any, ...]], Message]]]] = {
    int(Kind.HELLO): (4, _Reader.hello),
    int(Kind.WELCOME): (5, _Reader.welcome),
    int(Kind.ECHO): (2, _Reader.echo),
    int(Kind.GOODBYE): (1, _Reader.goodbye),
    int(Kind.PROBE): (3, _Reader.probe),
    int(Kind.ACK): (3, _Reader.ack),
    int(Kind.PROBE_FOR): (4, _Reader.probe_for),
    int(Kind.RELAYED_ACK): (5, _Reader.relayed_ack),
    int(Kind.FACTS): (2, _Reader.facts),
    int(Kind.ACCUSE): (4, _Reader.accuse),
    int(Kind.DEPARTED): (2, _Reader.departed),
    int(Kind.DELTAS): (5, _Reader.deltas),
    int(Kind.ROWS): (6, _Reader.rows),
    int(Kind.PULL): (5, _Reader.pull),
    int(Kind.SUMS): (5, _Reader.sums),
    int(Kind.LIVE): (6, _Reader.live),
    int(Kind.PUBLICATION): (7, _Reader.publication),
    int(Kind.PUBLICATIONS): (4, _Reader.publications),
    int(Kind.AGE): (3, _Reader.age),
    int(Kind.ASK): (4, _Reader.ask),
    int(Kind.SEEN): (4, _Reader.seen),
    int(Kind.MARKS): (6, _Reader.marks),
    int(Kind.FOLLOW): (5, _Reader.follow),
    int(Kind.MEMBERS): (5, _Reader.members),
    int(Kind.PUBLICATION_AFTER): (8, _Reader.publication_after),
    int(Kind.PICKED): (10, _Reader.picked),
    int(Kind.TAKEN): (3, _Reader.taken),
    int(Kind.CHUNK): (5, _Reader.chunk),
    int(Kind.ADDRESSED): (8, _Reader.addressed),
    int(Kind.REQUEST): (9, _Reader.request),
    int(Kind.REPLY): (5, lambda _reader, record: confirmed_reader.reply(record)),
    int(Kind.INVITE): (7, _Reader.invite),
    int(Kind.TERMS): (4, lambda _reader, record: confirmed_reader.terms(record)),
    int(Kind.ANSWERS): (4, lambda _reader, record: confirmed_reader.answers(record)),
}
"""Kind -> arity and method. Keyed by plain ints: an `IntEnum` takes twice as long to find."""
