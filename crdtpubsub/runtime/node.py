"""The interface through which the parts of a node use `Runtime` without importing it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

from crdtpubsub.codec import Codec
from crdtpubsub.config import Config
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.errors import ClosedError
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core

__all__ = ["RunningNode"]

T = TypeVar("T")


class RunningNode(Protocol):
    """The subset of `Runtime` that its parts need."""

    id: NodeId
    name: str
    config: Config
    codec: Codec | None
    core: Core
    draining: bool

    def check(self) -> None:
        """Raise unless the node runs, in this process."""
        ...

    def locked(
        self,
        action: Callable[[], T],
        *,
        draining: bool = False,
        expected: Callable[[], T] | None = None,
    ) -> T:
        """Call `action` under the lock. See `Runtime.locked`."""
        ...

    def refusal(self) -> ClosedError:
        """Return the error for new work on a draining or closed node."""
        ...

    def tally(self, refused: dict[NodeId, Outcome]) -> None:
        """Count the owners for which this node refused a publication. Requires the lock."""
        ...
