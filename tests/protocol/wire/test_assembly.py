"""Records cut into chunks come back whole, or not at all; and what is begun is bounded."""

from collections import Counter
from typing import Any, Self

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.wire import assembly
from crdtpubsub._protocol.wire.assembly import Assemblies
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub._protocol.wire.encode import chunk, encode_record, frame
from crdtpubsub._protocol.wire.header import cluster_tag
from crdtpubsub._protocol.wire.messages import (
    Batch,
    Chunk,
    Header,
    Probe,
    Record,
)
from crdtpubsub.errors import WireError
from crdtpubsub.names import NodeId
from tests.protocol.wire.samples import PRICES
from tests.support.frames import header_bytes

CLUSTER = cluster_tag("test")
ME, HER, HIM = (NodeId(f"{number:032x}") for number in (1, 2, 3))
MANY = 1 << 30


class Receiver:
    """The receiving end: a decoder and its assemblies, and what they counted."""

    def __init__(self, bytes_max: int = MANY) -> None:
        self.counts: Counter[str] = Counter()
        self.listed = {HER, HIM}
        decoder = Decoder(CLUSTER)
        self.decoder = decoder
        self.assemblies = Assemblies(
            ME,
            decoder,
            bytes_max,
            is_admitted=self.listed.__contains__,
            count=lambda what, _sender: self.counts.update((what,)),
        )

    def hears(
        self, *records: bytes, by: NodeId = HER, to: NodeId = ME, link: int = 1
    ) -> tuple[Record, ...]:
        data = frame(header_bytes(Header(CLUSTER, by, to, link, 0)), records)
        taken = self.assemblies.take(self.decoder.decode(data))
        return () if taken is None else taken.records


def said(text: str = "hello " * 10) -> Batch:
    return Batch((PRICES,), (text.encode(),))


def cut(message: Record, number: int = 0, *, each: int = 7) -> list[bytes]:
    record = encode_record(message)
    return [
        chunk(number, len(record), at, record[at : at + each]) for at in range(0, len(record), each)
    ]


@given(st.lists(st.integers(1, 40), min_size=1, max_size=8), st.integers(1, 50))
def test_records_come_back_whole_and_in_order(lengths: list[int], each: int) -> None:
    """Two senders at once, and probes between the chunks."""
    receiver = Receiver()
    heard: dict[NodeId, list[Record]] = {HER: [], HIM: []}
    told = [said(f"{n}" * length) for n, length in enumerate(lengths)]
    parts = [part for n, message in enumerate(told) for part in cut(message, n, each=each)]
    for part in parts:
        for by in (HER, HIM):
            got = receiver.hears(encode_record(Probe(1)), part, by=by)
            assert got[0] == Probe(1)
            heard[by] += got[1:]
    assert heard == {HER: told, HIM: told}
    assert (len(receiver.assemblies), receiver.assemblies.bytes, receiver.counts) == (0, 0, {})


@given(st.data())
def test_message_that_lost_a_chunk_is_never_spliced(data: st.DataObject) -> None:
    """Whatever is lost or repeated, only whole messages come out, at most once each."""
    receiver = Receiver()
    told = [said(f"{n}" * 20) for n in range(3)]
    parts = [part for n, message in enumerate(told) for part in cut(message, n, each=11)]
    heard: list[Record] = []
    for part in parts:
        for _ in range(data.draw(st.sampled_from([0, 1, 1, 1, 2]))):
            heard += receiver.hears(part)
    assert heard == [message for message in told if message in heard]
    assert len(receiver.assemblies) <= 1


def test_unfinished_messages_are_bounded() -> None:
    receiver = Receiver(bytes_max=150)
    long, short = said("x" * 400), said("y" * 40)
    heard = [m for part in cut(long, 0, each=50) for m in receiver.hears(part)]
    assert heard == []
    assert receiver.counts["chunks_refused"] == 1
    assert receiver.assemblies.bytes == 0
    # What one began leaves room for another, up to the bound for all.
    her, his = cut(short, 1, each=50), cut(long, 0, each=50)
    receiver.hears(his[0], by=HIM)
    assert [m for part in her for m in receiver.hears(part)] == [short]
    assert receiver.assemblies.bytes <= 150


def test_peer_that_never_finishes_a_message_blocks_no_other() -> None:
    """Four nodes that hold 16 MiB each would block every long message of the others."""
    receiver = Receiver(bytes_max=150)
    for part in cut(said("x" * 400), each=50)[:2]:
        receiver.hears(part, by=HIM)
    assert [m for part in cut(said("y" * 60), 1, each=50) for m in receiver.hears(part)] != []
    assert receiver.counts == {"chunks_refused": 1, "assemblies_dropped": 1}
    assert (len(receiver.assemblies), receiver.assemblies.bytes) == (0, 0)


def test_message_without_memory_for_it_is_dropped_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The process may have a memory limit (`ulimit -v`)."""

    class Full(bytearray):
        def __iadd__(self, more: Any) -> Self:  # type: ignore[misc]
            if len(self) + len(memoryview(more)) > 30:
                raise MemoryError
            return super().__iadd__(more)

    receiver = Receiver()
    with monkeypatch.context() as full:
        full.setattr(assembly, "bytearray", Full, raising=False)
        for part in cut(said()):
            assert receiver.hears(part) == ()
    assert receiver.counts["chunks_refused"] == 1
    assert (len(receiver.assemblies), receiver.assemblies.bytes) == (0, 0)
    assert [m for part in cut(said(), 1) for m in receiver.hears(part)] == [said()]


def test_chunks_of_unknown_and_closed_nodes_are_dropped() -> None:
    receiver = Receiver()
    receiver.listed.discard(HIM)
    for part in cut(said()):
        assert receiver.hears(part, by=HIM) == ()
    assert (receiver.counts["from_stranger"], receiver.counts["chunks_refused"]) == (1, 0)
    receiver.hears(cut(said())[0])
    assert len(receiver.assemblies) == 1
    receiver.listed.discard(HER)
    receiver.assemblies.sweep(receiver.listed.__contains__)
    assert (len(receiver.assemblies), receiver.assemblies.bytes) == (0, 0)


def test_chunks_for_another_node_are_ignored() -> None:
    receiver = Receiver()
    for part in cut(said()):
        assert receiver.hears(part, to=HIM) == ()
    assert len(receiver.assemblies) == 0


@pytest.mark.parametrize("rubbish", [b"\xc1", b"\x90", encode_record(Chunk(1, 9, 0, b"x"))])
def test_chunks_of_an_invalid_message_raise_and_leave_nothing(rubbish: bytes) -> None:
    receiver = Receiver()
    with pytest.raises(WireError):
        receiver.hears(chunk(0, len(rubbish), 0, rubbish))
    assert (len(receiver.assemblies), receiver.assemblies.bytes) == (0, 0)
    assert receiver.hears(*cut(said())) == (said(),)
