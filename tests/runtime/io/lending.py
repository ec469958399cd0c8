"""Two nodes, of which one has lent its socket to the event loop."""

from contextlib import asynccontextmanager

from tests.support.internals import runtime_of
from tests.support.nodes import WAIT_S, nodes
from tests.support.staged_nodes import lend_to_loop


@asynccontextmanager
async def loop_receiving(*, insecure=False):
    """Set up a publisher, and a remote reader whose event loop receives from the socket."""
    async with nodes(2, insecure=insecure) as (here, there):
        messages = await there.subscribe("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        receiver = runtime_of(there).loop_receiver
        await lend_to_loop(here, messages, receiver)
        yield here, messages, receiver
