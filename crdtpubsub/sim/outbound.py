"""Keeps the entries that a process reports as lost, since a report has only their number."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry
from crdtpubsub._protocol.delivery.buffers.streams import Outbound, Stream
from crdtpubsub._protocol.engine.effects import Report


class RecordingOutbound(Outbound):
    def __init__(self, report: Callable[[Report], object]) -> None:
        super().__init__(report)
        self.reported: list[QueueEntry] = []

    def lose(
        self,
        stream: Stream,
        *,
        unsent: Sequence[QueueEntry] = (),
        unknown: Sequence[QueueEntry] = (),
        harmless: bool = False,
        counts_jobs: bool = False,
    ) -> None:
        super().lose(
            stream, unsent=unsent, unknown=unknown, harmless=harmless, counts_jobs=counts_jobs
        )
        if not harmless:
            self.reported += [*unsent, *unknown]
