"""Waits until other nodes have copied this node's resumable streams, and warns of possible losses.

A stream exists only in memory, so it ends with its process unless another node has a copy. The
nodes that accept copies are *keepers*, and those chosen for a stream are its *targets*. `copies.py`
sends them the entries in the background. A writer, a `Streams` block and a drain wait for that
when they end, because the process may exit next.

A *log* is one stream as this node holds it, and a *block* is one `with Streams(...)` statement. A
*sole* log is one of which no other node has a copy. The *leftovers* are the logs that stay on this
node after their block has ended. They share a memory limit, above which the oldest are dropped.
"""

from collections.abc import Sequence
from typing import Final

from crdtpubsub._api.for_integrations import (
    ANSWER_TRIPS,
    TRANSFER_TRIPS,
    Throttle,
    log_fields,
    with_round_trips,
)
from crdtpubsub._util.concurrency.conditions import next_signal
from crdtpubsub._util.system import monotonic
from crdtpubsub.streams.copies import logger
from crdtpubsub.streams.store import Block, Store, StreamLog

PATIENCE_S: Final = 5.0
"""How long `Handover.wait` waits without progress, beyond the round trips of a log."""


class Handover:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._throttle = Throttle()
        self._dropped_count = 0
        self._unreported: str | None = None  # a stream that was dropped since the last warning

    async def wait(self, logs: Sequence[StreamLog], blocks: Sequence[Block] = ()) -> None:
        """Wait until other nodes have copied `logs`, and warn of those that they have not.

        A writer passes its one log, and waits for `PATIENCE_S` at most. A block or a drain may
        have many logs, and also passes the `blocks` that contain them. The time then restarts
        whenever a keeper acknowledges more of any log of these blocks, at their `progress_at`.
        """
        began_at = monotonic()
        for log in logs:
            pages = log.size_bytes // self._store.page_bytes  # each awaits the answer to the last
            trips = TRANSFER_TRIPS + ANSWER_TRIPS * pages
            patience_s = with_round_trips(self._store.scope, PATIENCE_S, trips)
            while not _is_safe(log):
                progress_at = max([began_at, *[block.progress_at for block in blocks]])
                left_s = progress_at + patience_s - monotonic()
                if left_s <= 0:
                    self._warn(
                        log,
                        f"its copies were not complete after a wait of {round(patience_s, 1):g} s",
                    )
                    break
                await next_signal(log.bell, lambda: _is_safe(log), left_s)  # noqa: B023
            # `targets` is empty if no keeper can take a copy, and None if they are yet to be
            # chosen. There is no warning on a *server*: a node that is a keeper, through this block
            # or another. A single server is normal. When a node stops being a keeper,
            # `Copies.warn_of_last_copies` reports its logs and the leftovers.
            is_server = log.block.keeps_copies or self._store.keeping_block() is not None
            is_leftover = log.block is self._store.leftovers
            if log.targets == [] and not is_server and not is_leftover:
                self._warn(log, "no other node with Streams keeps a copy")

    def warn_of_open_writers(self, logs: Sequence[StreamLog]) -> None:
        logger.warning(
            "%s: Streams closed with %d open writer(s), such as %r, so their readers fail; let the "
            "writers finish first. A worker does so by calling drain before it closes Streams",
            self._store.scope.node.name,
            len(logs),
            logs[0].channel,
            extra=log_fields("stream_writers_open", self._store.scope.node.name),
        )

    def warn_of_sole_leftovers(self) -> None:
        """Log the sole leftovers when the node closes without a drain, and so without a wait."""
        with self._store.lock:
            leftovers = [*self._store.leftovers.logs]
        if sole := [log for log in leftovers if not log.has_copy]:
            logger.warning(
                "%s: %d stream(s), such as %r, end with this node, because no other has a copy",
                self._store.scope.node.name,
                len(sole),
                sole[0].channel,
                extra=log_fields("stream_without_copy", self._store.scope.node.name),
            )

    def count_dropped(self, logs: Sequence[StreamLog]) -> None:
        """Count the sole logs that were dropped from the leftovers."""
        if logs:
            self._dropped_count += len(logs)
            self._unreported = logs[0].channel
            self.warn_of_dropped()

    def warn_of_dropped(self, *, is_last: bool = False) -> None:
        """Log the total if it has grown. `is_last`: the node ends, so ignore the throttle."""
        if self._unreported is not None and (is_last or self._throttle.allows("dropped")):
            logger.warning(
                "%s: dropped %d stream(s) without a copy so far, such as %r: the streams of ended "
                "blocks exceed max_bytes=%d. Raise it, or run another node with Streams",
                self._store.scope.node.name,
                self._dropped_count,
                self._unreported,
                self._store.leftovers.max_bytes,
                extra=log_fields("streams_dropped", self._store.scope.node.name),
            )
            self._unreported = None

    def _warn(self, log: StreamLog, cause: str) -> None:
        if self._throttle.allows(cause):
            text = "%s: %r may end with this process: %s"
            logger.warning(
                text,
                self._store.scope.node.name,
                log.channel,
                cause,
                extra=log_fields("stream_without_copy", self._store.scope.node.name),
            )


def _is_safe(log: StreamLog) -> bool:
    """Return whether there is nothing left to wait for.

    `progress` is the number of the log's entries, plus one if it has ended. `copied` is set to that
    number once the targets have acknowledged it. One target suffices if the other is silent.
    """
    return log.dropped or log.copied >= log.progress
