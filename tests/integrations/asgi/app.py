"""The application that the tests with real workers and browsers serve."""

import os
from pathlib import Path
from typing import Final

from starlette.applications import Starlette
from starlette.responses import HTMLResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from crdtpubsub.asgi import Channels, Join, Presence, Push

ROOT: Final = Path(__file__).resolve().parents[3]
PHOENIX: Final = ROOT / "examples/chat/node_modules/phoenix/priv/static"
PAGE: Final = """<!doctype html><title>test</title><script type="module">
import { Presence, Socket } from "/phoenix/phoenix.mjs"
Object.assign(window, { Presence, Socket })
</script>"""


async def authorize(join: Join) -> Presence | None:
    """Accept any user with a name."""
    if (name := join.params.get("name")) is None:
        return None
    meta = {"name": name, "worker": os.getpid()}
    return Presence(name.lower(), meta, visible=not join.params.get("hidden"))


async def page(_: object) -> HTMLResponse:
    """Load the client."""
    return HTMLResponse(PAGE)


channels = Channels(authorize, relay=["message", "file"], events_per_s=1e4, bytes_per_s=1e9)


@channels.on("rename")
async def rename(push: Push) -> None:
    """Change what others read about the user."""
    await push.update({**push.presence.meta, "name": push.payload["name"]})


routes: list[Route | Mount] = [Route("/", page), Mount("/socket", channels)]
if PHOENIX.exists():
    routes.append(Mount("/phoenix", StaticFiles(directory=PHOENIX)))
app = Starlette(routes=routes)
