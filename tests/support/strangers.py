"""Malformed and foreign frames for a node. They name invented addresses: use `private_network`."""

import json
import random
from pathlib import Path

import msgpack

from crdtpubsub._protocol.wire.header import HEADER_BYTES, cluster_tag
from crdtpubsub._protocol.wire.messages import WIRE_VERSION, Header
from crdtpubsub.names import NodeId
from tests.support.frames import header_bytes

GOLDEN = Path(__file__).parents[1] / "protocol" / "wire" / "golden.json"
STRANGER = NodeId("5" * 32)


def _frames(node):
    """Build one frame of each kind, as a peer would send them to this node."""
    header = Header(cluster_tag("default"), STRANGER, node.id, 1, 0)
    bodies = [
        bytes.fromhex(data)[HEADER_BYTES:] for data in json.loads(GOLDEN.read_text()).values()
    ]
    return [header_bytes(header) + body for body in bodies]


def flipped_bits(node):
    rng = random.Random(1)
    good = _frames(node)
    for _ in range(5000):
        data = bytearray(rng.choice(good))
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        yield bytes(data)


def deep_msgpack(node):
    head = _frames(node)[0][:HEADER_BYTES]
    for depth in (100, 1000, 5000, 100_000):
        yield head + b"\x91" * depth
        yield head + b"\x81\xa1a" * depth
        yield head + b"\x91" * 2 + b"\xdc\xff\xff" * depth
    yield head + b"\x91" + b"\x80" * 1_000_000
    yield head + msgpack.packb([[12, "default", float("nan"), None, False, 0]])


def foreign_frames(node):
    good = _frames(node)[0]
    for _ in range(500):
        yield good[:2] + bytes([WIRE_VERSION + 1]) + good[3:]
        yield good[:4] + cluster_tag("another") + good[12:]


def unknown_records(node):
    yield _frames(node)[0][:HEADER_BYTES] + msgpack.packb([[99], [98, "new"]])
