"""The calls that end a browser's access, and a site on which to make them."""

from contextlib import asynccontextmanager

import pytest

from crdtpubsub.asgi import Channels
from tests.integrations.asgi.direct import by_token
from tests.support.nodes import nodes

CALLS = {
    "remove": lambda sockets, **options: sockets.remove("room", "eve", **options),
    "close_topic": lambda sockets, **options: sockets.close_topic("room", **options),
    "disconnect": lambda sockets, **options: sockets.disconnect("eve", **options),
}
each_call = pytest.mark.parametrize("call", CALLS)
each_kind = pytest.mark.parametrize("kind", ["mesh", "sharded"])
each_call_and_kind = pytest.mark.parametrize(
    ("call", "kind"),
    [
        ("remove", "mesh"),
        ("remove", "sharded"),
        ("close_topic", "sharded"),
        ("disconnect", "mesh"),
        ("disconnect", "sharded"),
    ],
)
"""`remove` and `close_topic` take the same steps, and differ only in whom they cover."""


class Worker(Channels):
    """An application that shows the node or scope on which it runs."""

    def __init__(self, authorize, node):
        super().__init__(authorize, relay=["message"], node=node)
        self.node = node


@asynccontextmanager
async def three_workers(kind="mesh", authorize=by_token):
    async with nodes(3) as made:
        given = [node.scope("s", sharded=True) for node in made] if kind == "sharded" else made
        yield [Worker(authorize, node) for node in given]


async def ended(page, call):
    if call == "disconnect":
        assert await page.disconnected() == 3000
    else:
        assert await page.removed("room") is None


async def is_served(page, sockets, topic="room"):
    await sockets.publish(topic, {"still": "here"}, "probe")
    return await page.receive(topic, "probe") == {"still": "here"}
