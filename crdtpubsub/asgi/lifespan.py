"""The ASGI lifespan: at shutdown, browsers leave and published messages are delivered."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from crdtpubsub import ClosedError, DrainError, Node
from crdtpubsub._api.for_integrations import install_uvicorn_hook, log_fields, shared_nodes
from crdtpubsub.asgi import shutdown
from crdtpubsub.asgi.connection import Receive
from crdtpubsub.asgi.outbox import Send
from crdtpubsub.asgi.service import BrowserService
from crdtpubsub.asgi.tasks import log

Application = Callable[[Any, Any, Any], Awaitable[None]]
"""An ASGI 3 application."""


@asynccontextmanager
async def node_lifespan(_app: object, /) -> AsyncIterator[None]:
    """Start `Node.shared()` with the server, and close it at shutdown.

    Use `FastAPI(lifespan=node_lifespan)` or `Starlette(lifespan=node_lifespan)`, or enter
    `async with node_lifespan(app):` first in your own lifespan. Peer discovery then ends
    before the first request, and a wrong setting stops the server at its start. FastAPI runs the
    lifespans of included routers inside this one.

    Raises:
        BindError, ConfigError: as for `Node.shared`.
    """
    await Node.shared()
    try:
        yield
    finally:
        await shutdown.stop_all()  # closes the WebSockets, and waits for their `on_leave`
        for node in shared_nodes():
            await node.close()


async def serve_lifespan(
    app: Application | None, service: BrowserService, scope: Any, receive: Receive, send: Send
) -> None:
    """Run the lifespan of `app`, if it has one, and then flush the nodes.

    Unlike `node_lifespan`, this leaves the nodes open: the program has not asked to close them, and
    may use them after the server. At shutdown, the order is:

        1. The WebSockets of `service` close, and the application's `on_leave` runs for them.
        2. `app` shuts down. It comes second, because it may close what `on_leave` needs.
        3. The nodes are flushed, before the server learns that the shutdown is complete.
    """
    # uvicorn ends its process with a signal, which skips the exit handlers; the hook closes the
    # nodes first. A node that started earlier, in another thread, has no hook at all.
    install_uvicorn_hook()
    app_has_lifespan = False

    async def receive_and_stop() -> Any:
        message = await receive()
        if message["type"] == "lifespan.shutdown":  # step 1
            await shutdown.stop_all(service)
        return message

    async def receive_for_app() -> Any:
        nonlocal app_has_lifespan
        app_has_lifespan = True
        return await receive_and_stop()

    async def flush_and_send(message: Any) -> None:
        if message["type"].startswith("lifespan.shutdown."):  # step 3
            # `service.given` is the node or scope that the application has passed to `Channels`.
            given = [] if service.given is None else [service.given.node]
            for node in [*given, *shared_nodes()]:
                await _flush(node)
        await send(message)

    try:
        if app is not None:
            await app(scope, receive_for_app, flush_and_send)
    except Exception:
        # An ASGI application, such as Django, declines a lifespan by raising before it receives.
        if app_has_lifespan:
            raise
    if not app_has_lifespan:  # answer the server in place of `app`
        while (await receive_and_stop())["type"] == "lifespan.startup":
            await send({"type": "lifespan.startup.complete"})
        await flush_and_send({"type": "lifespan.shutdown.complete"})


async def _flush(node: Node) -> None:
    try:
        with suppress(ClosedError):  # closing has delivered its messages
            await node.flush()
    except DrainError as error:
        log.error(
            "messages may be lost at shutdown: %s",
            error,
            extra=log_fields("flush_failed", node.name),
        )
