"""Fast path that lets the I/O thread nap while callers publish in a stream.

Callers wake a sleeping thread, and one wake-up per message would limit their throughput. They do
not wake a napping thread, which finds a whole batch when it returns.
"""

from __future__ import annotations

from typing import Final

from crdtpubsub import fast

__all__ = ["NAP_S", "should_nap"]

NAP_S: Final = 0.001


def should_nap(records_sent: int) -> bool:
    """Return whether the last iteration shows that callers write faster than the thread wakes."""
    return records_sent > 1 and fast.enabled
