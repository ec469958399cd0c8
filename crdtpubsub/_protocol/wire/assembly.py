"""Reassembly of long records from their chunks.

The rule: a record is passed on whole or not at all, and takes the place of its last chunk.

    received    CHUNK 1 of 2, PROBE, CHUNK 2 of 2
    passed on   PROBE, the record
"""

from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from crdtpubsub._protocol.wire.decode import ONE_RECORD, Decoder
from crdtpubsub._protocol.wire.messages import Chunk, Frame, Header, Record
from crdtpubsub.names import NodeId


class _PartialRecord(Struct):
    """A partly received record."""

    link: int  # the number of the sender's link on which its chunks arrive; a newer link is higher
    id: int  # tells the chunked records of that link apart
    size: int  # of the whole record, in bytes
    # The bytes received so far, behind `ONE_RECORD`, msgpack's header of an array of one item. With
    # that prefix, the complete record decodes like the body of a frame, and needs no copy.
    body: bytearray


class Assemblies:
    """Partly received records, at most one per sender: an outbox chunks one record at a time.

    Chunks arrive in order on a link, so a missing chunk means that the record is lost. The rest of
    the node detects a loss by itself, from a gap in the frame numbers or from a new link.

    Only admitted senders have a partial record, and all records share `bytes_max`. Beyond that, the
    record that has waited longest for its next chunk is evicted. Otherwise a few senders that never
    finish their records could fill `bytes_max`, and block all other senders forever.

    Each drop raises one of these counters:

        from_stranger       the sender is not admitted yet, and resends the record once it is
        chunks_refused      `bytes_max` is exceeded, or memory is exhausted
        chunks_orphaned     the start of the record was lost or refused
        assemblies_dropped  a record was started and never completed
    """

    __slots__ = ("_bytes_max", "_decoder", "_is_admitted", "_me", "_partials", "bytes", "count")

    def __init__(
        self,
        me: NodeId,
        decoder: Decoder,
        bytes_max: int,
        is_admitted: Callable[[NodeId], bool],
        count: Callable[[str, NodeId], object],
    ) -> None:
        """`is_admitted` tests a sender. For each drop, `count` gets a counter and the sender."""
        self._me = me
        self._decoder = decoder
        self._bytes_max = bytes_max
        self._is_admitted = is_admitted
        self.count = count
        self._partials: dict[NodeId, _PartialRecord] = {}  # the least recently active sender first
        self.bytes = 0  # the total size of the partial records

    def __len__(self) -> int:
        return len(self._partials)

    def take(self, frame: Frame) -> Frame | None:
        """Return `frame` with each chunk replaced by the record that it completes, if any.

        Return None if the frame has the last chunk of a record that was lost, and the sender can
        resend. The caller must then treat the frame as lost too. If it acknowledged the frame, the
        sender would consider the whole record delivered.

        Raises:
            FrameError: a completed record does not decode.
        """
        header = frame.header
        # A frame may be for another node id, such as the previous process at this endpoint. Its
        # chunks are ignored.
        if self._partials and header.to == self._me:
            partial = self._partials.get(header.sender)
            if partial is not None and partial.link < header.link:
                self.drop(header.sender)  # the remaining chunks were lost with the old link
        if Chunk not in map(type, frame.records):  # the usual case
            return frame
        records: list[Record] = []
        for record in frame.records:
            if not isinstance(record, Chunk):
                records.append(record)
                continue
            completed = self._add(record, header) if header.to == self._me else None
            if completed is not None:
                records.append(completed)
                continue
            # A last chunk that has completed no record shows that its record was lost.
            if record.at + len(record.data) == record.size:
                return None
        return replace(frame, records=tuple(records))

    def sweep(self, is_expected: Callable[[NodeId], bool]) -> None:
        """Drop the partial records of senders that are not expected to send the rest."""
        for sender in [node_id for node_id in self._partials if not is_expected(node_id)]:
            self.drop(sender)

    def drop(self, sender: NodeId) -> None:
        """Drop the partial record of `sender`, if there is one."""
        if (partial := self._partials.pop(sender, None)) is not None:
            self.bytes -= len(partial.body)
            self.count("assemblies_dropped", sender)

    def _add(self, chunk: Chunk, header: Header) -> Record | None:
        """Append `chunk` to the partial record of its sender. Return a completed record."""
        sender = header.sender
        partial = self._partials.get(sender)
        if chunk.at == 0:  # `at` is the offset in the record, so this chunk starts a new record
            if partial is not None and partial.link > header.link:
                self.count("chunks_orphaned", sender)
                return None  # a late chunk of an older link must not replace the newer record
            self.drop(sender)
            if not self._is_admitted(sender):
                self.count("from_stranger", sender)
                return None
            partial = _PartialRecord(
                link=header.link, id=chunk.id, size=chunk.size, body=bytearray(ONE_RECORD)
            )
            self._partials[sender] = partial
            self.bytes += len(ONE_RECORD)
        elif (
            partial is None
            or partial.link != header.link
            or partial.id != chunk.id
            or partial.size != chunk.size
        ):
            self.count("chunks_orphaned", sender)  # the start of this chunk's record is not here
            return None
        received_bytes = len(partial.body) - len(ONE_RECORD)
        if chunk.at < received_bytes:
            self.count("chunks_orphaned", sender)  # duplicate
            return None
        if chunk.at > received_bytes:  # an earlier chunk was lost
            self.drop(sender)
            return None
        self._partials[sender] = self._partials.pop(sender)  # move it to the end: evicted last
        while self.bytes + len(chunk.data) > self._bytes_max:
            oldest = next(iter(self._partials))
            self.count("chunks_refused", oldest)
            self.drop(oldest)
            if oldest == sender:
                return None
        try:
            partial.body += chunk.data
        except MemoryError:  # under a memory limit, lose the record and not the process
            self.count("chunks_refused", sender)
            self.drop(sender)
            return None
        self.bytes += len(chunk.data)
        if len(partial.body) - len(ONE_RECORD) < partial.size:
            return None
        del self._partials[sender]
        self.bytes -= len(partial.body)
        return self._decoder.record(partial.body)
