"""The one error that `crdtpubsub.errors` cannot define, because it carries messages."""

import copyreg
from collections.abc import Mapping, Sequence
from typing import Any

from crdtpubsub._runtime.clients.message import Message
from crdtpubsub.errors import CrdtPubSubError, DrainError


class UnsavedJobsError(DrainError):
    """The node has closed with unfinished jobs that no other node took, and could not save them.

    Raised once, by `Node.close` or `Node.drain`, if `state_dir` is off or cannot be written. The
    node is closed, and has logged this error too. The jobs are lost unless you store them, or
    publish them from another node. To prevent this, give the node a writable state directory.

    Attributes:
        jobs: the jobs, as their workers would have received them.
        by_group: `(scope, channel, queue group)` -> the jobs of that group.
        reason: why they were not saved.
    """

    def __init__(
        self,
        *,
        by_group: Mapping[tuple[str, str, str], Sequence[Message]],
        reason: str,
        node_id: str,
        node_name: str,
    ) -> None:
        self.by_group = {name: tuple(jobs) for name, jobs in by_group.items()}
        self.jobs = tuple([job for jobs in by_group.values() for job in jobs])
        self.reason = reason
        self.publications = {node_id: (node_name, len(self.jobs))}
        _, channel, group = next(iter(by_group))
        others = f", and of {len(by_group) - 1} more" if len(by_group) > 1 else ""
        CrdtPubSubError.__init__(
            self,
            f"closed with {len(self.jobs)} unfinished job(s) of queue group {group!r} of channel "
            f"{channel!r}{others}, which no other node took and which are not saved: {reason}",
        )

    def __reduce__(self) -> tuple[Any, ...]:
        """Return the form that `pickled_by_name` can store without the name of this module."""
        _, arguments, state = super().__reduce__()
        return copyreg.__newobj__, arguments, state  # type: ignore[attr-defined]
