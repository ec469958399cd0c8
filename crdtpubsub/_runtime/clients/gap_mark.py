"""The item that marks a gap in a client's queue."""

from dataclasses import dataclass
from typing import Final

from crdtpubsub._protocol.engine.effects import GapCause

MERGED_CHANNELS_MAX: Final = 65_536
"""Gaps that merge into more channels concern all of them, so that an unread mark stops growing."""


@dataclass(frozen=True, slots=True)
class GapMark:
    """Why messages may be missing at this place, and in which channels."""

    cause: GapCause
    channels: frozenset[str] | None = None  # the names or patterns as joined; None: all

    def after(self, earlier: GapMark | None) -> GapMark:
        """Return one mark for this gap and the one directly before it.

        An overflow keeps its cause, because only its loss is certain. Otherwise the cause is that
        of the first gap that concerns all channels.
        """
        if earlier is None or self.cause is OVERFLOW_GAP.cause:
            return self
        if earlier.channels is None:
            return earlier
        if self.channels is None:
            return self
        channels = earlier.channels | self.channels
        return GapMark(earlier.cause, channels if len(channels) <= MERGED_CHANNELS_MAX else None)


OVERFLOW_GAP: Final = GapMark(GapCause.OVERFLOW)
