"""The calls that end a browser's access, and a site on which to make them."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from crdtpubsub.asgi import Channels
from tests.integrations.asgi.direct import by_token
from tests.support.brokers import Broker, brokered
from tests.support.nodes import nodes

CALLS = {
    "remove": lambda sockets, **options: sockets.remove("room", "eve", **options),
    "close_topic": lambda sockets, **options: sockets.close_topic("room", **options),
    "disconnect": lambda sockets, **options: sockets.disconnect("eve", **options),
}
each_call = pytest.mark.parametrize("call", CALLS)


@asynccontextmanager
async def three_workers(kind, authorize=by_token):
    async with AsyncExitStack() as stack:
        if (server := kind.split()[-1]) in {"redis", "nats"}:
            cluster = brokered(*[stack.enter_context(Broker(server)).url] * 3)
        else:
            cluster = nodes(3)
        made = await stack.enter_async_context(cluster)
        given = [node.scope("s", sharded=True) for node in made] if "sharded" in kind else made
        yield [Channels(authorize, relay=["message"], node=node) for node in given]


async def ended(page, call):
    if call == "disconnect":
        assert await page.disconnected() == 3000
    else:
        assert await page.removed("room") is None
