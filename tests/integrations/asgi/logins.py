"""An application whose tokens expire."""

from starlette.applications import Starlette
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from crdtpubsub.asgi import Channels, Presence, PushError
from tests.integrations.asgi.app import PHOENIX, page


async def authorize(join):
    """A token is `user,device,exp`."""
    if not join.token or join.topic == "forbidden":
        return None
    if join.topic == "banned":
        raise PushError("banned")
    user, device, expires_at = join.token.split(",")
    return Presence(user, {"device": device}, expires_at=float(expires_at))


sockets = Channels(authorize, relay=["message"], grace_s=600)
phoenix = Mount("/phoenix", StaticFiles(directory=PHOENIX))
app = Starlette(routes=[Route("/", page), Mount("/socket", sockets), phoenix])
