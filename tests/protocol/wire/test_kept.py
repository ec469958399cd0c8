"""The caches of the codec do not change its results."""

from typing import Any

import pytest
from hypothesis import given
from msgspec.structs import replace

from crdtpubsub._protocol.wire.decode import BODIES_MAX, Decoder, cached_bodies, decode
from crdtpubsub._protocol.wire.encode import encode_record, frame
from crdtpubsub._protocol.wire.errors import FrameError
from crdtpubsub._protocol.wire.header import HEADER_BYTES, cluster_tag
from crdtpubsub._protocol.wire.messages import (
    Echo,
    Frame,
    Header,
    NodeInfo,
    Nodes,
)
from crdtpubsub.names import NodeId
from tests.protocol.wire.samples import raw, refused, tag
from tests.support.frames import header_bytes
from tests.support.strategies import frames

CLUSTER = cluster_tag("test")
A, B = NodeId("0a" * 16), NodeId("0b" * 16)
HEADER = Header(CLUSTER, A, B, 7, 1)


def _encode(said: Frame) -> bytes:
    return frame(header_bytes(said.header), [encode_record(m) for m in said.records])


@pytest.mark.slow
@given(frames)
def test_cached_body_decodes_equally_for_another_node(said: Frame) -> None:
    bodies = cached_bodies()
    header = replace(said.header, cluster=CLUSTER)
    other = replace(header, seq=header.seq ^ 1)
    first = Decoder(CLUSTER, bodies).decode(_encode(Frame(header, said.records)))
    again = Decoder(CLUSTER, bodies).decode(_encode(Frame(other, said.records)))
    assert (first.header, again.header) == (header, other)
    assert first.records == again.records == said.records


def test_invalid_body_is_refused_every_time_and_not_cached() -> None:
    bodies = cached_bodies()
    good = _encode(Frame(HEADER, (Echo(1),)))
    for bad in (good + b"\0", good[:-1], good[:HEADER_BYTES]):
        for _ in range(2):
            with pytest.raises(FrameError):
                Decoder(CLUSTER, bodies).decode(bad)
    assert bodies.cache_info().currsize == 0
    with pytest.raises(FrameError, match="cluster"):
        Decoder(cluster_tag("other"), bodies).decode(good)


def test_bodies_are_kept_up_to_a_limit() -> None:
    bodies = cached_bodies()
    decoder = Decoder(CLUSTER, bodies)
    for nonce in range(BODIES_MAX + 10):
        assert decoder.decode(_encode(Frame(HEADER, (Echo(nonce),)))).records == (Echo(nonce),)
        assert bodies.cache_info().currsize <= BODIES_MAX


@pytest.mark.parametrize(
    ("at", "stranger"),
    [(3, True), (3, 1.0), (3, None), (1, b"web-1"), (4, ["default", True]), (4, ["default", {}])],
    ids=repr,
)
def test_node_info_that_only_compares_equal_is_refused(at: int, stranger: Any) -> None:
    """Known node infos are found by their values, and for Python True and 1.0 equal 1."""
    info = NodeInfo(A, "web-1", "tcp://10.0.0.1:5555", 1, ("default",))
    known = _encode(Frame(HEADER, (Nodes((info,)),)))
    assert decode(known, CLUSTER) == decode(known, CLUSTER) == Frame(HEADER, (Nodes((info,)),))
    told: list[Any] = [A, "web-1", "tcp://10.0.0.1:5555", 1, ["default"]]
    assert not refused(raw([tag(Nodes), [told]]))
    told[at] = stranger
    assert refused(raw([tag(Nodes), [told]]))
