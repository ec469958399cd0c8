"""A Flask-SocketIO application for gunicorn, in the mode `ASYNC_MODE`."""

import os

from gevent import monkey

if os.environ["ASYNC_MODE"] == "gevent":
    monkey.patch_all()

from flask import Flask
from flask_socketio import SocketIO

from crdtpubsub.socketio import Manager

app, manager = Flask(__name__), Manager()
sio = SocketIO(app, async_mode=os.environ["ASYNC_MODE"], client_manager=manager)
sio.on_event("pid", os.getpid)
sio.on_event("who", lambda room: manager.participants("/", room))
sio.on_event("say", lambda text: sio.emit("said", text))
sio.emit("said", "nobody is connected")  # the parent has a node when it forks
