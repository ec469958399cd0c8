"""A blocking Socket.IO server. Its argument is the mode: `threading` or `gevent`."""

import sys
from typing import Any

from gevent import monkey

MODE = sys.argv[1]
if MODE == "gevent":
    monkey.patch_all()

import socketio  # noqa: E402
from gevent.pywsgi import WSGIServer  # noqa: E402
from werkzeug.serving import make_server  # noqa: E402

from crdtpubsub.socketio import Manager  # noqa: E402
from tests.integrations.socketio.handlers import handlers, listens  # noqa: E402

sio = socketio.Server(async_mode=MODE, client_manager=Manager())


@sio.event
def connect(sid: str, environ: object, auth: dict[str, Any] | None) -> bool:
    for room in (auth or {}).get("rooms", []):
        sio.enter_room(sid, room)
    return not (auth or {}).get("refuse")


@sio.event
def disconnect(sid: str, reason: str) -> None:
    if "relatives" in sio.rooms(sid):  # the clients of an earlier test may leave late
        sio.emit("left", [sid, sio.manager.participants()], room="relatives")


if __name__ == "__main__":
    for name, handler in handlers(sio).items():
        sio.on(name, handler)
    app = socketio.WSGIApp(sio)
    if MODE == "gevent":
        greenlets = WSGIServer(("127.0.0.1", 0), app, log=None)
        greenlets.start()
        listens(greenlets.server_port)
        greenlets.serve_forever()
    else:
        threads = make_server("127.0.0.1", 0, app, threaded=True)
        listens(threads.server_port)
        threads.serve_forever()
