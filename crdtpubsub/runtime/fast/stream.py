"""A batch of consecutive publications along one route."""

from __future__ import annotations

from collections.abc import Mapping

from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.links.batch import PublishBatch
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.receipts import Receipt

__all__ = ["Stream"]


class Stream(PublishBatch):
    """A publish batch that is valid while `route` is the current route of its channel."""

    __slots__ = ("receipt", "remote_only", "route", "routes", "unpushed")

    def __init__(
        self,
        scope: str,
        channel: str,
        route: Route,
        routes: Mapping[str, Route],
        unpushed: Mapping[NodeId, object],
        receipt: Receipt,
    ) -> None:
        """Create the batch. `routes` and `unpushed` are live views of the engine's state."""
        super().__init__(scope, channel, route.links)
        self.route = route
        self.routes = routes
        self.unpushed = unpushed
        self.receipt = receipt  # shared by all publications while every link has room
        self.remote_only = bool(route.links) and not (
            route.unlinked or route.clients or route.groups
        )
