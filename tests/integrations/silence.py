"""Checks that a site whose connections and workers end in the ordinary way reports nothing."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Lost, Node
from tests.support.nodes import nodes


@asynccontextmanager
async def silent_nodes(count: int, caplog: pytest.LogCaptureFixture) -> AsyncIterator[list[Node]]:
    """Yield nodes that must log no warning, and get no message back. `close` logs what is due."""
    async with nodes(count) as made:
        streams = [node.events() for node in made]
        yield made
    losses = [x for events in streams async for x in events if isinstance(x, Lost)]
    assert [loss for loss in losses if loss.reason == "returned"] == []
    assert [x.getMessage() for x in caplog.records if x.levelno >= logging.WARNING] == []
