"""Sample records, and frames that are built by hand."""

import msgpack

from crdtpubsub._protocol.wire.decode import decode
from crdtpubsub._protocol.wire.encode import encode_record, frame
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.errors import FrameError
from crdtpubsub._protocol.wire.header import cluster_tag
from crdtpubsub._protocol.wire.messages import INVITE, MESSAGE, Frame, Header, ProcessInfo
from crdtpubsub.names import NodeId
from tests.support.frames import header_bytes

CLUSTER = cluster_tag("test")
A, B = NodeId("0a" * 16), NodeId("0b" * 16)
HEADER = Header(CLUSTER, A, B, 7, 2**39, 2**33)
PROCESS = ProcessInfo("web-1", 4121, "gunicorn", "0.10.0", 1_700_000_000_000)
PRICES = envelope_of(MESSAGE, "default", "prices")
INVITATION = envelope_of(INVITE, "default", "jobs", "ann", "workers")


def encode(frame_: Frame) -> bytes:
    return frame(header_bytes(frame_.header), [encode_record(m) for m in frame_.records])


def tag(kind: type) -> int:
    return kind.__struct_config__.tag


def raw(*records: object) -> bytes:
    """A frame of whatever, packed by msgpack alone."""
    return header_bytes(HEADER) + body(list(records))


def body(records: object) -> bytes:
    packed: bytes = msgpack.packb(records)
    return packed


def outcome(data: bytes) -> Frame | None:
    """What `decode` makes of it; anything but `FrameError` fails the test."""
    try:
        return decode(data, CLUSTER)
    except FrameError as error:
        complaint = str(error)
    assert len(complaint) < 250
    assert complaint.isprintable()
    return None


def refused(data: bytes) -> bool:
    return outcome(data) is None
