"""Writes and reads the pipes between the nodes of one host, for both drivers.

The rule: a push keeps its place among the messages and pushes on its link. While nothing is queued
there, that place is the number of a frame, which the entry names. Otherwise a frame is about to
leave anyway. The push travels in it, and the pipe gets a *copy*, of which only the joins count.
"""

from collections.abc import Callable
from typing import Protocol

from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.messages import PipeProbe
from crdtpubsub._protocol.wire.pipe_entries import (
    NO_FRAMES,
    RECORD_BYTES_MAX,
    decode_entries,
    encode_entry,
)
from crdtpubsub.errors import WireError


class PipeEnds(Protocol):
    """This node's pipe, and those of its peers. Each has a flag in a page of shared memory."""

    def open(self, endpoint: str) -> None:
        """Begin to open a peer's pipe, unless it is open; report success as `PipeOpened`."""

    def close(self, endpoint: str) -> None: ...

    def write(self, endpoint: str, entry: bytes, generation: int) -> bool:
        """Write an entry and set the flag, unless the pipe is closed, full or revoked."""

    def write_probe(self, endpoint: str, entry: bytes, nonce: int) -> bool:
        """Like `write` for any generation, and also put the nonce into the peer's page."""

    def end_writes(self) -> None:
        """Order the writes so far before this node's next use of its members."""

    def shows_nonce(self, nonce: int) -> bool:
        """Return whether a nonce is in this node's page."""

    def set_generation(self, generation: int) -> None: ...


class PipeCarrier:
    def __init__(
        self, engine: Engine, sender: Sender, ends: PipeEnds, send: Callable[[ef.Send], None]
    ) -> None:
        self._engine = engine
        self._sender = sender
        self._ends = ends
        self._send_on_links = send

    def perform(self, effect: ef.PipeEffect) -> None:
        match effect:
            case ef.PushToPipes():
                self._push(effect)
            case ef.ProbePipe(endpoint, probe):
                entry = encode_entry(encode_record(probe))
                if self._ends.write_probe(endpoint, entry, probe.nonce):
                    self._send_on_links(ef.Send((endpoint,), probe))
                else:
                    self._ends.open(endpoint)
            case ef.ClosePipe(endpoint):
                self._ends.close(endpoint)
            case ef.RevokePipe(generation):
                self._ends.set_generation(generation)

    def _push(self, push: ef.PushToPipes) -> None:
        sender = self._sender
        sender.seal()
        record = encode_record(push.record)
        fits = len(record) <= RECORD_BYTES_MAX
        ranges = push.record.deltas[0].ranges
        written: list[str] = []
        failed: list[str] = []
        delayed: list[str] = []
        copied: list[str] = []
        for endpoint, generation, first_new_seq, follows_push, follows_round in push.targets:
            link = sender.links.get(endpoint)
            if link is None or not fits:
                failed.append(endpoint)
                continue
            outbox = link.outbox
            is_copy = outbox.queued_bytes > 0
            must_wait = follows_push or outbox.stream.in_flight > 0
            position = outbox.position() if must_wait else NO_FRAMES
            entry = encode_entry(record, is_copy, follows_round, first_new_seq, position)
            if not self._ends.write(endpoint, entry, generation):
                failed.append(endpoint)
                continue
            written.append(endpoint)
            if is_copy:
                copied.append(endpoint)
            if (is_copy or must_wait) and ranges[0] < first_new_seq:
                delayed.append(endpoint)
        self._ends.end_writes()
        if failed or copied:
            self._send_on_links(ef.Send(tuple(sorted(failed + copied)), push.record))
        outcome = ev.PipesWritten(push.record.scope, ranges[-1], written, failed, delayed)
        self._engine.handle(outcome, sender.clock())

    def merge(self, data: bytes) -> None:
        """Pass all that was in this node's pipe to the engine. The caller performs the effects."""
        now = self._sender.clock()
        try:
            entries = decode_entries(data)
        except WireError as error:
            self._engine.handle(ev.PipeDamaged(str(error)), now)
            return
        shows_nonce = self._ends.shows_nonce
        valid = [x for x in entries if type(x) is not PipeProbe or shows_nonce(x.nonce)]
        self._engine.handle(ev.PipeRead(valid), now)
