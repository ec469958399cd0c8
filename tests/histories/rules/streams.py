"""Rules about resumable streams."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from tests.histories import records
from tests.histories.history import History, Process
from tests.histories.rules import Violations


@dataclass
class Read:
    """One call of `Streams.read`, and the record of its stream's end."""

    reader: Process
    began: records.ReadBegan
    entries: list[records.EntryRead]
    ended: records.ReadEnded | None
    ending: records.StreamEnding | None

    def __str__(self) -> str:
        return (
            f"{self.reader} read {[entry.index for entry in self.entries]} of {self.began.stream} "
            f"from {self.began.first_index}, and ended with {self.ended and self.ended.reason}"
        )


def wrong_stream_entries(history: History) -> Violations:
    """Enforces "A reader gets each entry once and in order", or else "the reader gets an error"."""
    for read in _reads(history):
        stream, first = read.began.stream, read.began.first_index
        expected = [(stream, first + offset) for offset in range(len(read.entries))]
        if [(entry.stream, entry.index) for entry in read.entries] != expected:
            yield read.began.at, str(read)


def false_stream_end(history: History) -> Violations:
    """Enforces guide/streams.md: "An incomplete stream never looks finished"."""
    for read in _reads(history):
        if read.ended and read.ended.reason == "finished":
            ending, count = read.ending, read.began.first_index + len(read.entries)
            if ending is None or ending.fails or ending.entries != count:
                yield read.ended.at, f"{read}, but the writer recorded {ending}"


def _reads(history: History) -> Iterator[Read]:
    endings = {record.stream: record for _, record in history.all(records.StreamEnding)}
    for reader in history.processes.values():
        ends = {ended.read: ended for ended in reader.all(records.ReadEnded)}
        for began in reader.all(records.ReadBegan):
            entries = [entry for entry in reader.all(records.EntryRead) if entry.read == began.read]
            yield Read(reader, began, entries, ends.get(began.read), endings.get(began.stream))


RULES: Final = (wrong_stream_entries, false_stream_end)
