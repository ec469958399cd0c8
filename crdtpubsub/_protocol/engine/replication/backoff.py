"""When an unanswered question is sent again, and to whom.

The rule: repeats never keep a link congested. A link has a *backlog* if records queue up on it. A
missing answer is then probably late rather than lost. Each repeat would lengthen the queue and
delay the answers to all later questions, which would be repeated in turn.
"""

from collections.abc import Callable, Iterable
from typing import Final

from crdtpubsub.names import NodeId

REPEAT_BUSY_S: Final = 4.0
"""The pause between repeats to a peer with a backlog. If a link reports lost frames, the caller
repeats its question at once. So these repeats are needed only for losses that go unnoticed."""


class Backoff:
    """A pause that doubles. A peer behind a backlog is asked only every `REPEAT_BUSY_S`."""

    def __init__(
        self, now: float, pause_s: float, pause_max_s: float, has_backlog: Callable[[NodeId], bool]
    ) -> None:
        self.due_at = now + pause_s  # the next repeat
        self._pause_s = pause_s
        self._pause_max_s = max(pause_s, pause_max_s)
        self._has_backlog = has_backlog
        self._backlogged_due_at = now + REPEAT_BUSY_S

    def repeat(self, node_ids: Iterable[NodeId], now: float) -> list[NodeId]:
        """Begin the next pause, and return the peers among `node_ids` to ask now."""
        self._pause_s = min(2 * self._pause_s, self._pause_max_s)
        self.due_at = now + self._pause_s
        if now < self._backlogged_due_at:
            return [node_id for node_id in node_ids if not self._has_backlog(node_id)]
        self._backlogged_due_at = now + REPEAT_BUSY_S
        return [*node_ids]
