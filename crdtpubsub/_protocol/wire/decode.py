"""Strict decoding of untrusted frames at bounded cost. `__init__.py` describes the format.

The rule: a frame is validated as a whole before the caller sees any of its records, and bad input
raises only `FrameError`. A frame has these parts:

    origin      the start of the header: cluster, sender, receiver, link and flags. It rarely
                changes on a link, so a `Decoder` caches it by its bytes
    seq_field   the frame's number on its link, and the time of sending, in one integer
    published   the number of messages that were sent to the receiver before this frame
    body        all that follows the header: a msgpack array of records

For the usual frame, a single batch, `Decoder.read` takes a shortcut: it returns an `Arrival` and
builds no `Frame`.

Two limits bound the memory that a malicious body can claim. `_within_limits` lets no array have
more than `CHUNK` items, because msgpack allocates an array as soon as it reads the length.
`_ContainerLimit` limits the number of arrays and maps.

The constant `CHUNK` is unrelated to *chunks*, the `Chunk` records that each carry a part of a
record that is too long for one frame. The caller joins those, and calls `Decoder.record`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final, NoReturn

import msgpack  # type: ignore[import-untyped,unused-ignore]

from crdtpubsub._protocol.wire.batch import BATCH_PREFIX, read_batch, read_columns
from crdtpubsub._protocol.wire.errors import FrameError, opaque, refuse
from crdtpubsub._protocol.wire.header import HEADER_BYTES, header_of, read_origin, split_header
from crdtpubsub._protocol.wire.limits import (
    CHUNK,
    FRAME_BYTES_MAX,
    HEADER_TEXT_BYTES_MAX,
    HEADERS_MAX,
    PAYLOAD_BYTES_MAX,
    RECORDS_MAX,
)
from crdtpubsub._protocol.wire.messages import (
    Batch,
    Chunk,
    Columns,
    Frame,
    Hello,
    Origin,
    Record,
    Welcome,
)
from crdtpubsub._protocol.wire.records import read_record

_GUARDED_BYTES: Final = 256 * 1024
"""Longer frames are decoded with a `_ContainerLimit`. A shorter one needs no such guard: even if it
consists of empty containers, it takes 18 MB at most."""

_COPIED_BYTES: Final = 8192
"""Up to this frame size, copying the body is quicker than creating a view."""

ORIGINS_MAX: Final = 4096
BODIES_MAX: Final = 1024
"""The sizes of two caches: the origins of a `Decoder`, and `cached_bodies`."""

ONE_RECORD: Final = b"\x91"
"""The msgpack header of a one-item array. A caller that collects the chunks of a record puts this
in front of them, so that the result decodes as a body and needs no further copy."""
_ONE_BATCH: Final = ONE_RECORD + BATCH_PREFIX
"""The first bytes of a body whose only record is a batch."""

ContainerHook = Callable[[object], object]

Arrival = tuple[Origin, int, int, Columns]
"""A frame of one batch: `(origin, seq_field, published, columns)`. `columns` has its messages, as
one sequence for each field: the envelopes, the payloads, and so on."""


def decode(data: bytes, cluster: bytes) -> Frame:
    """Like `Decoder.decode`, for a caller that need not count skipped records."""
    return Decoder(cluster).decode(data)


def decode_short_record(data: bytes) -> Record | None:
    """Decode a record of a few kilobytes, or raise `FrameError`. None: its kind is unknown."""
    try:
        return read_record(_within_limits(msgpack.unpackb, data))
    except (ValueError, TypeError, LookupError, msgpack.UnpackException) as error:
        # This runs in a caller's thread, so the error of a signal handler must pass.
        raise opaque("record", error) from None


def frame_of(arrival: Arrival) -> Frame:
    origin, seq_field, published, columns = arrival
    return Frame(header_of(origin, seq_field, published), (Batch(*columns),))


Bodies = Callable[[bytes], tuple[tuple[Record, ...], int]]
"""Returns the records in a frame's body, and the number of records of unknown kinds."""


def cached_bodies() -> Bodies:
    """Return a cache of decoded bodies, shared by many nodes in one process, as in the simulator.

    Records are immutable, so a body sent to many nodes is decoded once. Headers and invalid bodies
    are not cached.
    """
    return lru_cache(BODIES_MAX)(_decode_body)


def advertised_by_stranger(data: bytes) -> str:
    """Return the endpoint that a node of another cluster names in its HELLO or WELCOME, or ''."""
    try:
        packed_origin, _seq_field, _published = split_header(data)
        its_cluster = read_origin(packed_origin).cluster
        records = decode(data, its_cluster).records
    except Exception:  # noqa: BLE001 - untrusted input can raise anything
        return ""
    first = records[0] if records else None
    return first.info.endpoint if isinstance(first, Hello | Welcome) else ""


class Decoder:
    """Decodes frames of one cluster, and counts the records of kinds it does not know."""

    __slots__ = ("_bodies", "_cluster", "_origins", "unknown_records")

    def __init__(self, cluster: bytes, bodies: Bodies | None = None) -> None:
        """Accept frames with the tag `cluster`. Several decoders may share the cache `bodies`."""
        self._cluster = cluster
        self._bodies = bodies
        self._origins: dict[bytes, Origin] = {}  # a cached origin is validated by a single lookup
        self.unknown_records = 0

    def decode(self, data: bytes) -> Frame:
        """Like `read`, but always build the `Frame`."""
        received = self.read(data)
        return received if isinstance(received, Frame) else frame_of(received)

    def read(self, data: bytes) -> Frame | Arrival:
        """Decode and validate one frame.

        Raises:
            FrameError: `data` is not a valid frame of this cluster and wire version.
        """
        try:
            size = len(data)
            if not HEADER_BYTES <= size <= FRAME_BYTES_MAX:
                _refuse_size(size)
            packed_origin, seq_field, published = split_header(data)
            origin = self._origins.get(packed_origin) or self._new_origin(packed_origin)
            body = data[HEADER_BYTES:] if size <= _COPIED_BYTES else memoryview(data)[HEADER_BYTES:]
            if size <= _GUARDED_BYTES and body[: len(_ONE_BATCH)] == _ONE_BATCH:
                # The shortcut for a single batch.
                (items,) = _within_limits(msgpack.unpackb, body)
                membership_changes = items[-1]  # the field `Batch.after`; usually empty
                if membership_changes == ():
                    return origin, seq_field, published, read_columns(items)
                # An `Arrival` has no place for membership changes.
                return Frame(header_of(origin, seq_field, published), (read_batch(items),))
            bodies = self._bodies
            records, unknown = _decode_body(body) if bodies is None else bodies(bytes(body))
        except FrameError:
            raise
        except Exception as error:  # noqa: BLE001 - untrusted input must raise only FrameError
            raise opaque("body", error) from None
        self.unknown_records += unknown
        return Frame(header_of(origin, seq_field, published), records)

    def _new_origin(self, packed: bytes) -> Origin:
        origin = read_origin(packed)
        if origin.cluster != self._cluster:
            refuse("the frame is from another cluster", reason="cluster")
        if len(self._origins) >= ORIGINS_MAX:
            self._origins.clear()
        self._origins[packed] = origin
        return origin

    def record(self, body: bytes | bytearray) -> Record | None:
        """Decode a record that was reassembled from chunks. Return None if its kind is unknown.

        Raises:
            FrameError: `body` is not an array of one valid record, or the record is a chunk.
        """
        try:
            records, unknown = _decode_body(memoryview(body))
            if len(records) + unknown != 1 or any(isinstance(x, Chunk) for x in records):
                refuse("chunks that make up no record")
        except FrameError:
            raise
        except Exception as error:  # noqa: BLE001 - untrusted input must raise only FrameError
            raise opaque("record", error) from None
        self.unknown_records += unknown
        return records[0] if records else None


def _refuse_size(size: int) -> NoReturn:
    if size < HEADER_BYTES:
        refuse(f"a frame of {size} bytes is too short for its header", reason="header")
    refuse(f"a frame has at most {FRAME_BYTES_MAX} bytes, got {size}", reason="header")


def _decode_body(body: bytes | memoryview) -> tuple[tuple[Record, ...], int]:
    """Return the records of known kinds, and the number of the others."""
    claimed = _array_length(body)
    if claimed > RECORDS_MAX:
        refuse(f"{claimed} records; at most {RECORDS_MAX} are allowed")
    spend = None
    if len(body) > _GUARDED_BYTES:
        containers_max = 1 + 3 * claimed + len(body) // 5  # `_ContainerLimit` explains the sum
        spend = _ContainerLimit(containers_max).spend
    if claimed <= CHUNK:
        decoded = [*map(read_record, _within_limits(msgpack.unpackb, body, spend))]
    else:  # rare: `unpackb` would reject so long an array
        decoded = _read_one_by_one(body, claimed, spend)
    records = tuple(filter(None, decoded))  # None stands for a record of an unknown kind
    if len(records) > 1:  # one record has at most `CHUNK` payloads, fewer than `RECORDS_MAX`
        payloads = sum([len(x.payloads) for x in records if isinstance(x, Batch)])
        if payloads > RECORDS_MAX:
            refuse(f"more than {RECORDS_MAX} payloads")
    return records, len(decoded) - len(records)


def _array_length(body: bytes | memoryview) -> int:
    """Return the number of items that the array at the start of `body` claims."""
    first = body[0] if body else 0
    if 0x90 <= first <= 0x9F:  # msgpack's fixarray
        return first & 0x0F
    if first == 0xDC:  # array 16
        return int.from_bytes(body[1:3], "big")
    if first != 0xDD:
        refuse("the body is not an array of records")
    return int.from_bytes(body[1:5], "big")  # array 32


def _read_one_by_one(
    body: bytes | memoryview, claimed: int, on_container: ContainerHook | None
) -> list[Record | None]:
    """Read a body with more than `CHUNK` records.

    Reading the outer array's header separately exempts that array from the limit on the length.
    This way is not the default, because it makes two more copies of the data than `unpackb`.
    """
    size = len(body)
    create_unpacker = partial(msgpack.Unpacker, read_size=size, max_buffer_size=size)
    unpacker = _within_limits(create_unpacker, None, on_container)
    unpacker.feed(body)
    unpacker.read_array_header()
    decoded = [*map(read_record, islice(unpacker, claimed))]  # stops at a bad record
    if len(decoded) != claimed:
        refuse(f"{claimed} records claimed, {len(decoded)} found")
    if unpacker.tell() != size:
        refuse(f"{size - unpacker.tell()} bytes beyond the last record")
    return decoded


class _ContainerLimit:
    """A limit on the number of arrays and maps that decoding a large frame may allocate.

    An empty container takes one byte of input and 64 bytes of memory. Beside the array of records,
    a valid body has at most three containers per record, plus one per five bytes. msgpack calls
    `spend` for each container that it has built.
    """

    __slots__ = ("left",)

    def __init__(self, containers: int) -> None:
        self.left = containers

    def spend(self, container: object) -> object:
        self.left -= 1
        if self.left < 0:
            refuse("more arrays and maps than a frame of this size can need")
        return container


def _reject_extension(code: int, _data: bytes) -> NoReturn:
    refuse(f"extension type {code}")


def _within_limits(
    unpack: Callable[..., Any],
    source: bytes | memoryview | None,
    on_container: ContainerHook | None = None,
) -> Any:
    """Call msgpack with the wire's limits. Passing them as `**limits` takes a third longer."""
    return unpack(
        source,
        use_list=False,
        max_str_len=HEADER_TEXT_BYTES_MAX,
        max_bin_len=PAYLOAD_BYTES_MAX,
        max_array_len=CHUNK,
        max_map_len=HEADERS_MAX,  # there are no other maps
        max_ext_len=0,
        ext_hook=_reject_extension,
        object_hook=on_container,
        list_hook=on_container,
    )
