"""Formats decoded records as text, without the fields that would distract a reader."""

from enum import Enum
from functools import cache
from inspect import signature
from itertools import count

from crdtpubsub._crdt.delta import PLAIN, Delta
from crdtpubsub._crdt.marks import mark_of, marks_scope, read_marks
from crdtpubsub._protocol.wire import messages as wire
from crdtpubsub.names import DEFAULT_SCOPE

# These fields are random, or change with each release or with the number of hidden probes.
OMITTED = {"nonce", "echo", "id", "stamp", "link", "seq", "process"}
HASHES = {"root", "sum", "checksum", "lasting"}
JOB_IDS = {"ids", "finished", "started", "accepted", "returned", "stopped", "failed", "dropped"}
PADDING = b" "  # fills a payload to the size that a script asks for
MESSAGE_KINDS = "MESSAGE CONFIRMED REQUEST INVITE REPLY DISCARD ANSWER JOB"
WELCOME_FLAGS = "VIEW_INCOMPLETE VIEW_RETURNING VIEW_AWAITS_SEEDS HAS_PIPE NAMES_STATE_DIR"


def format_ranges(ranges):
    """Format half-open ranges with inclusive ends: `(1, 4, 7, 8)` is `1-3,7`."""
    parts = []
    for first, beyond in zip(ranges[::2], ranges[1::2], strict=True):
        last = beyond - 1
        parts.append(f"{first}" if first == last else f"{first}-{last}")
    return ",".join(parts)


def format_call(record, content):
    name = type(record).__name__
    return f"{name}({content})" if content else name


def format_payload(payload):
    """Format a payload's text, and its size if it is padded."""
    text = f'"{payload.rstrip(PADDING).decode()}"'
    return f"{text} ({len(payload) // 1024} KiB)" if payload.endswith(PADDING) else text


def format_flags(bits):
    return " ".join(name for name in WELCOME_FLAGS.split() if bits & getattr(wire, name))


@cache
def defaults_of(kind):
    """Return the default of each field of a `Struct`, a dataclass or a `NamedTuple`."""
    return {name: field.default for name, field in signature(kind).parameters.items()}


class Notation:
    """Replaces node ids by names, and hashes by `h1`, `h2`, ... in order of appearance."""

    def __init__(self):
        self.names = {}  # by node id and by endpoint
        self._hash_labels = {}
        self._channels_by_mark = {}
        self._jobs = {}  # the text of each job's payload, by its id
        self._omitted_scopes = {DEFAULT_SCOPE}

    def name_mark(self, channel):
        self._channels_by_mark[mark_of(channel)] = channel

    def omit_scope(self, scope):
        self._omitted_scopes |= {scope, marks_scope(scope)}

    def forget_hashes(self):
        self._hash_labels.clear()

    def records(self, header, records):
        """Yield a line for each record of a frame."""
        message_numbers = count(header.published)
        for record in records:
            if isinstance(record, wire.Batch):
                content = self._batch(record, message_numbers)
                if header.flags & wire.RESENT:
                    content += " RESENT"
            elif isinstance(record, wire.Removal | wire.AboutJobs):
                content = f"#{next(message_numbers)} {self._fields(record)}".rstrip()
            else:
                content = self._fields(record)
            yield format_call(record, content)

    def record(self, record):
        """Format a record that has no number in the sequence of messages."""
        return format_call(record, self._fields(record))

    def _batch(self, batch, message_numbers):
        rows = []
        for envelope, payload, headers, number, value in batch.rows():
            kind = MESSAGE_KINDS.split()[envelope.kind]
            if envelope.kind == wire.JOB:
                self._jobs[number] = self._value(payload)
                number = None
            parts = [
                f"#{next(message_numbers)} {kind} {self._value(payload)}",
                self._fields(envelope, without=("packed", "kind")),
                self._field("headers", headers),
                self._field("number", number),
                self._field("value", value),
            ]
            rows.append(" ".join(filter(None, parts)))
        if batch.after:
            rows.append(self._field("after", batch.after))
        return ", ".join(rows)

    def _fields(self, value, without=()):
        parts = []
        for name, default in defaults_of(type(value)).items():
            item = getattr(value, name)
            if item is False and default is True:
                parts.append(f"{name}=False")
            elif item != default and name not in without:
                parts.append(self._field(name, item))
        return " ".join(filter(None, parts))

    def _field(self, name, value):
        if name in OMITTED or (name == "scope" and value in self._omitted_scopes):
            return ""
        if name == "queue":
            return f"{value.channel}/{value.group}"
        if name == "seen":
            return "yes" if value else "no"
        if name in ("first", "closed_at", "below", "resend_from") and value is not None:
            return f"{name}=#{value}"  # the number of a message, where 0 is no default
        if name == "amount":  # of credit, where neither 0 nor None is empty
            return f"{name}={value}"
        if isinstance(value, Enum):
            return value.name
        if not value:
            return ""
        if value is True or name == "answers":  # `answers` is the id of a `Pull`
            return name
        if name == "flags":
            return format_flags(value)
        if name in ("deltas", "writes"):
            return ", ".join(map(self._value, value))
        if name == "delta":
            return self._value(value)
        if name in HASHES or (name == "remembered" and isinstance(value, int)):
            text = self._hash_labels.setdefault(value, f"h{len(self._hash_labels) + 1}")
        elif name == "joins":
            text = f"({self._value(value)})"
        elif name in ("ranges", "ahead", "written", "removed"):
            text = format_ranges(value)
        elif name in ("present", "absent"):
            text = self._value([self._channels_by_mark[mark] for mark in read_marks(value)])
        elif name in JOB_IDS:
            text = "[" + ", ".join(map(self._jobs.get, value)) + "]"
        elif name == "bitmap":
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
            case wire.JobRecord():
                self._jobs[value.id] = text = self._value(value.payload)
                return f"{text} {self._fields(value, without=('payload',))}"
            case wire.AskedWrites() if value.top == 1:  # this `top` asks for nothing
                return self._owned(value, "top")
            case wire.AskedWrites() | wire.DigestEntry():
                return self._owned(value)
            case str():
                return self.names.get(value, value)
            case bytes() if value.rstrip(PADDING).isalnum():
                return format_payload(value)
            case bytes():
                return f"0x{value.hex()}"
            case dict():
                pairs = [f"{key}: {self._value(item)}" for key, item in value.items()]
                return "{" + ", ".join(pairs) + "}"
            case tuple() | list() if not hasattr(value, "_fields"):
                return "[" + ", ".join(map(self._value, value)) + "]"
            case Enum():
                return value.name
            case None | float():
                return str(value)
            case int():
                return f"{value:d}"
        return f"({self._fields(value)})"

    def _owned(self, value, *without):
        content = self._fields(value, without=("owner", *without))
        return f"{self.names[value.owner]}: {content or 'nothing'}"

    def _delta(self, delta):
        members = []
        for channel, clients in delta.entries.items():
            for client, seq in clients.items():
                extra = self._fields(delta.extras.get(seq, PLAIN))
                members.append(f"{seq}={channel}/{client} {extra}".rstrip())
        return f"{self.names[delta.owner]}: {format_ranges(delta.ranges)} {{{', '.join(members)}}}"
