"""Formats decoded records as text, without the fields that would distract a reader."""

from dataclasses import MISSING, fields, is_dataclass, replace
from itertools import count

from crdtpubsub._crdt.delta import PLAIN, Delta
from crdtpubsub._crdt.token import Writes
from crdtpubsub._protocol.wire import messages as wire
from crdtpubsub.names import DEFAULT_SCOPE

# These fields are random, or change with each release or with the number of hidden probes.
OMITTED = {"nonce", "echo", "id", "stamp", "link", "seq", "process"}
HASHES = {"root", "sum"}
MESSAGE_KINDS = "MESSAGE CONFIRMED REQUEST INVITE REPLY DISCARD ANSWER DEMAND OFFER"
VIEW_BITS = "VIEW_INCOMPLETE VIEW_RETURNING VIEW_UNANSWERED VIEW_AWAITS_SEEDS"


def format_ranges(ranges):
    """Format half-open ranges with inclusive ends: `(1, 4, 7, 8)` is `1-3,7`."""
    parts = []
    for first, beyond in zip(ranges[::2], ranges[1::2], strict=True):
        last = beyond - 1
        parts.append(f"{first}" if first == last else f"{first}-{last}")
    return ",".join(parts)


def format_capabilities(bits):
    """Name the bits that describe the sender's view, and those that differ from this release's."""
    names = []
    for name in VIEW_BITS.split():
        if bits & getattr(wire, name):
            names.append(name)
            bits &= ~getattr(wire, name)
    if bits != wire.CAPABILITIES:
        names.append(f"capabilities={bits:#x}")
    return " ".join(names)


def field_values(value):
    """Return the names and values of the fields that differ from their default."""
    if not is_dataclass(value):
        return list(value._asdict().items())
    return [
        (field.name, getattr(value, field.name))
        for field in fields(value)
        if field.default is MISSING or getattr(value, field.name) != field.default
    ]


class Notation:
    """Replaces node ids by names, and hashes by `h1`, `h2`, ... in order of appearance."""

    def __init__(self):
        self.names = {}  # by node id and by endpoint
        self._hash_labels = {}

    def forget_hashes(self):
        self._hash_labels.clear()

    def records(self, header, records):
        """Yield a line for each record of a frame."""
        message_numbers = count(header.published)
        for record in records:
            if record == wire.ACK_REQUEST:
                content = "ACK_REQUEST"
            elif isinstance(record, wire.Batch):
                content = self._batch(record, message_numbers)
                if header.flags & wire.RESENT:
                    content += " RESENT"
            elif isinstance(record, wire.Removal):
                content = f"#{next(message_numbers)} {self._fields(record)}"
            else:
                content = self._fields(record)
            name = type(record).__name__
            yield f"{name}({content})" if content else name

    def _batch(self, batch, message_numbers):
        rows = []
        for envelope, payload, headers, number, value in batch.rows():
            kind = MESSAGE_KINDS.split()[envelope.kind]
            parts = [
                f"#{next(message_numbers)} {kind} {self._value(payload)}",
                self._fields(replace(envelope, packed=b"", kind=0)),
                self._field("headers", headers),
                self._field("number", number),
                self._field("value", value),
            ]
            rows.append(" ".join(filter(None, parts)))
        if batch.after:
            rows.append(self._field("after", batch.after))
        return ", ".join(rows)

    def _fields(self, value):
        parts = [self._field(name, item) for name, item in field_values(value)]
        return " ".join(filter(None, parts))

    def _field(self, name, value):
        if name in OMITTED or (name, value) == ("scope", DEFAULT_SCOPE):
            return ""
        if name == "seen":
            return "yes" if value else "no"
        if name in ("first", "closed_at", "below", "published") and value is not None:
            return f"{name}=#{value}"  # the number of a message, where 0 is no default
        if not value:
            return ""
        if value is True or name == "answers":  # `answers` is the id of a `Pull`
            return name
        if name == "capabilities":
            return format_capabilities(value)
        if name in ("deltas", "writes"):
            return ", ".join(map(self._value, value))
        if name in HASHES:
            text = self._hash_labels.setdefault(value, f"h{len(self._hash_labels) + 1}")
        elif name in ("ranges", "ahead", "written", "removed"):
            text = format_ranges(value)
        elif name in ("bitmap", "busy"):
            text = bin(int.from_bytes(value, "little"))
        else:
            text = self._value(value)
        return f"{name}={text}"

    def _value(self, value):
        match value:
            case wire.NodeInfo():
                return self.names[value.node]
            case Delta():
                return self._delta(value)
            case Writes() if value.top == 1:  # this `top` asks for nothing
                return self._owned(replace(value, top=0))
            case Writes() | wire.DigestEntry():
                return self._owned(value)
            case str():
                return self.names.get(value, value)
            case bytes() if value.isalnum():
                return f'"{value.decode()}"'
            case bytes():
                return f"0x{value.hex()}"
            case dict():
                pairs = [f"{key}: {self._value(item)}" for key, item in value.items()]
                return "{" + ", ".join(pairs) + "}"
            case tuple() | list():
                return "[" + ", ".join(map(self._value, value)) + "]"
            case int():
                return f"{value:d}"
        return f"({self._fields(value)})"

    def _owned(self, value):
        content = self._fields(replace(value, owner=""))
        return f"{self.names[value.owner]}: {content or 'nothing'}"

    def _delta(self, delta):
        members = []
        for channel, clients in delta.entries.items():
            for client, seq in clients.items():
                extra = delta.extras.get(seq, PLAIN)
                parts = [
                    f"{seq}={channel}/{client}",
                    self._field("version", extra.version),
                    self._field("group", extra.group),
                    self._field("meta", extra.meta),
                    "" if extra.traits.visible else "visible=False",
                    "is_pattern" if extra.traits.is_pattern else "",
                    "" if extra.traits.has_queue else "has_queue=False",
                    "has_prefetch" if extra.traits.has_prefetch else "",
                ]
                members.append(" ".join(filter(None, parts)))
        return f"{self.names[delta.owner]}: {format_ranges(delta.ranges)} {{{', '.join(members)}}}"
