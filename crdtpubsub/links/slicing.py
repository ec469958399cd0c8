"""Cut big frames into slices, so that a caller who waits for the lock never waits long."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from crdtpubsub.crdt.delta import GAP
from crdtpubsub.wire.messages import (
    Deltas,
    Frame,
    Hello,
    Live,
    Message,
    ProbeFor,
    Publication,
    Publications,
    Pull,
    Rows,
    Sums,
)

__all__ = ["slices"]

COSTLY = frozenset({Rows, Pull, Sums, Live, Hello, ProbeFor})
_LOOKED_AT = COSTLY | {Deltas}
_DELTA_SEQS = 8
"""To merge a delta costs at least as much as so many births."""
_RUNS = frozenset({Publication, Publications})
"""Cheap in any number: they are taken together."""


def slices(frame: Frame, seqs_max: int) -> Iterable[Frame]:
    """The same frame as a sequence of frames with at most `seqs_max` births to merge each.

    Nor are there more messages in one, but for publications in a row. What costs more than it
    weighs (a question that is answered at length) stands alone.

    They share one header: hand them to the engine one after the other, without another frame
    of the same sender in between. What a `Deltas` answers is said by its last slice.
    """
    messages = frame.messages
    kinds = {*map(type, messages)}  # in C: hundreds of publications are in one frame
    if len(messages) > seqs_max and not kinds <= _RUNS:
        return _sliced(frame, seqs_max)
    if _LOOKED_AT.isdisjoint(kinds) or not _is_big(messages, seqs_max):  # nearly always
        return (frame,)
    return _sliced(frame, seqs_max)


def _sliced(frame: Frame, seqs_max: int) -> Iterator[Frame]:
    gathered: list[Message] = []
    number = weight = 0
    for message, seqs in _pieces(frame.messages, seqs_max):
        if gathered and (weight + seqs > seqs_max or len(gathered) >= seqs_max):
            yield Frame(frame.header, tuple(gathered), number)
            number += 1
            gathered, weight = [], 0
        gathered.append(message)
        weight += seqs_max + 1 if message.__class__ in COSTLY else seqs
    if gathered:
        yield Frame(frame.header, tuple(gathered), number)


def _pieces(messages: Iterable[Message], seqs_max: int) -> Iterator[tuple[Message, int]]:
    """Each message and its births; one with too many in parts."""
    for message in messages:
        seqs = _seqs(message) if isinstance(message, Deltas) else 0
        if not isinstance(message, Deltas) or seqs <= seqs_max:
            yield message, seqs
            continue
        parts = [part for delta in message.deltas for part in delta.slices(seqs_max)]
        for part in parts[:-1]:
            yield (piece := Deltas(message.scope, (part,))), _seqs(piece)
        yield (piece := replace(message, deltas=(parts[-1],))), _seqs(piece)


def _is_big(messages: Sequence[Message], seqs_max: int) -> bool:
    seqs = costly = 0
    for message in messages:
        if isinstance(message, Deltas):
            seqs += _seqs(message)
        elif message.__class__ in COSTLY:
            costly += 1
    return costly > 1 or seqs > seqs_max


def _seqs(message: Deltas) -> int:
    """How many are live in it, or may end; a delta with few or none counts as some."""
    return sum(
        [
            max(_DELTA_SEQS, sum(map(len, delta.entries.values())), delta.width // GAP)
            for delta in message.deltas
        ]
    )
