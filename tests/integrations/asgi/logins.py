"""An application whose workers share logins and closed rooms as files in their directory."""

import asyncio
from pathlib import Path

from starlette.applications import Starlette
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from crdtpubsub.asgi import Channels, Presence, PushError
from tests.integrations.asgi.app import PHOENIX, page


def exists(name):
    return Path(name).exists()


async def authorize(join):
    """A token is `user,device,exp`. The file `slow` holds back the answer."""
    if not join.token or join.topic == "forbidden":
        return None
    if join.topic == "banned":
        raise PushError("banned")
    user, device, expires_at = join.token.split(",")
    is_allowed = not exists(f"logged out {device}") and not exists("closed")
    while exists("slow"):
        await asyncio.to_thread(Path("asked").touch)
    return Presence(user, {"device": device}, expires_at=float(expires_at)) if is_allowed else None


sockets = Channels(authorize, relay=["message"], grace_s=600)
phoenix = Mount("/phoenix", StaticFiles(directory=PHOENIX))
app = Starlette(routes=[Route("/", page), Mount("/socket", sockets), phoenix])
