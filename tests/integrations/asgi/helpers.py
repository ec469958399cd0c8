"""Real ASGI servers, and the programs of the guide."""

from contextlib import AsyncExitStack
from typing import Any, Final
from urllib.request import Request, urlopen

from tests.integrations.asgi.client import browser

APP: Final = "tests.integrations.asgi.app:app"
GUNICORN: Final = (
    *("gunicorn", "--preload", "--workers=2", "--bind", "127.0.0.1:{port}"),
    *("--graceful-timeout", "2", APP),  # its own worker waits so long for open connections
)
SERVERS: Final = {
    "uvicorn": ("uvicorn", "--workers=2", "--port", "{port}", APP),
    "uvicorn with uvloop": ("uvicorn", "--loop", "uvloop", "--port", "{port}", APP),
    "uvicorn with wsproto": ("uvicorn", "--ws", "wsproto", "--port", "{port}", APP),
    "gunicorn": (*GUNICORN, "-k", "asgi"),
    "gunicorn with uvicorn": (*GUNICORN, "-k", "uvicorn.workers.UvicornWorker"),
    "hypercorn": ("hypercorn", "--workers=2", "--bind", "127.0.0.1:{port}", APP),
    "daphne": ("daphne", "-p", "{port}", APP),
    "granian": ("granian", "--interface", "asgi", "--workers=2", "--port", "{port}", APP),
}


def ask(port: int, path: str, method: str = "GET") -> tuple[Any, str]:
    """Return the answer and the cookie of a request."""
    request = Request(f"http://127.0.0.1:{port}{path}", method=method)
    with urlopen(request, timeout=30) as answer:
        return answer.read(), (answer.headers["set-cookie"] or "").partition(";")[0]


async def shared_by(port: int, cookie: str, key: str, name: str, message: object = None) -> None:
    """Check that the user of this cookie is let in, and nobody else; `message` if not relayed."""
    async with AsyncExitStack() as stack:

        async def tab(**headers: str) -> Any:
            path = "/socket/websocket"
            return await stack.enter_async_context(browser(port, path, additional_headers=headers))

        ann, other, nobody = await tab(Cookie=cookie), await tab(Cookie=cookie), await tab()
        await ann.join("room:1")
        await other.join("room:1")
        refused = ("error", {"reason": "unauthorized"})
        assert await nobody.push("room:1", "phx_join") == refused
        await ann.until(lambda: ann.people == {key: [{"name": name}] * 2})
        assert await ann.push("room:1", "message", {"text": "hi"}) == ("ok", {})
        assert await other.event("message") == (message or {"text": "hi", "from": key})
