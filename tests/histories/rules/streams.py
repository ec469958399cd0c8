"""Rules about resumable streams."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from tests.histories import records
from tests.histories.history import History, Process
from tests.histories.outages import Outages, near
from tests.histories.rules import Violations
from tests.histories.settings import RESUME_S, SETTLE_S, STREAM_TIMEOUT_S


@dataclass
class Read:
    """One call of `Streams.read`, and the records of its stream's writer."""

    reader: Process
    began: records.ReadBegan
    entries: list[records.EntryRead]
    ended: records.ReadEnded | None
    opened: records.StreamOpened | None
    ending: records.StreamEnding | None

    def __str__(self) -> str:
        return (
            f"{self.reader} read {[entry.index for entry in self.entries]} of {self.began.stream} "
            f"from {self.began.first_index}, and ended with {self.ended and self.ended.reason}"
        )


def wrong_stream_entries(history: History, outages: Outages) -> Violations:
    """Enforces "A reader gets each entry once and in order", or else "the reader gets an error"."""
    for read in _reads(history):
        stream, first = read.began.stream, read.began.first_index
        expected = [(stream, first + offset) for offset in range(len(read.entries))]
        if [(entry.stream, entry.index) for entry in read.entries] != expected:
            yield read.began.at, str(read)


def false_stream_end(history: History, outages: Outages) -> Violations:
    """Enforces guide/streams.md: "An incomplete stream never looks finished"."""
    for read in _reads(history):
        if read.ended and read.ended.reason == "finished":
            ending, count = read.ending, read.began.first_index + len(read.entries)
            if ending is None or ending.fails or ending.entries != count:
                yield read.ended.at, f"{read}, but the writer recorded {ending}"


def needless_stream_error(history: History, outages: Outages) -> Violations:
    """Enforces the causes in the table of errors in guide/streams.md, and "The loop ends when the
    writer has finished."
    """
    for read in _reads(history):
        began_at = read.began.at
        if read.ended is None:
            until = min(read.reader.gone_at, history.ended_at)
            since = until - STREAM_TIMEOUT_S - SETTLE_S
            faults = near(outages.all + outages.stalls, since, until, 0)
            if began_at < since and not faults and not outages.is_behind(since, until):
                yield began_at, f"{read}: it hangs"
        elif not _is_explained(read, history, outages):
            yield began_at, str(read)


def _is_explained(read: Read, history: History, outages: Outages) -> bool:
    ended = read.ended
    if ended.reason in ("finished", "abandoned") or ended.at > history.ended_at:
        return True
    if ended.reason not in ("failed", "lost", "not_found"):
        return False
    if ended.reason == "failed" and read.ending and read.ending.fails:
        return True
    if read.opened is None or read.opened.at > read.began.at + STREAM_TIMEOUT_S / 2:
        return ended.reason == "not_found" or not outages.is_calm(read.began.at, ended.at)
    return not outages.is_calm(min(read.opened.at, read.began.at), ended.at, RESUME_S)


def _reads(history: History) -> Iterator[Read]:
    opened = {record.stream: record for _, record in history.all(records.StreamOpened)}
    endings = {record.stream: record for _, record in history.all(records.StreamEnding)}
    for reader in history.processes.values():
        ends = {ended.read: ended for ended in reader.all(records.ReadEnded)}
        for began in reader.all(records.ReadBegan):
            entries = [entry for entry in reader.all(records.EntryRead) if entry.read == began.read]
            writer = opened.get(began.stream), endings.get(began.stream)
            yield Read(reader, began, entries, ends.get(began.read), *writer)


RULES: Final = (wrong_stream_entries, false_stream_end, needless_stream_error)
