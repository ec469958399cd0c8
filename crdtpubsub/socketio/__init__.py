"""Client managers for python-socketio and Flask-SocketIO: many worker processes without Redis.

```
sio = socketio.AsyncServer(client_manager=AsyncManager())  # asyncio
sio = socketio.Server(client_manager=Manager())  # threads or gevent
sio = flask_socketio.SocketIO(app, client_manager=Manager())
```

Install the extra with `pip install 'crdtpubsub[socketio]'`.
"""

from crdtpubsub._util.requirements import require_version

require_version(__name__, "python-socketio", "5.20")

try:
    import socketio as _  # noqa: F401
except ImportError as error:
    raise ImportError(
        "crdtpubsub.socketio needs python-socketio: pip install 'crdtpubsub[socketio]'"
    ) from error

from crdtpubsub.socketio.managers import AsyncManager, Manager  # noqa: E402

__all__ = ["AsyncManager", "Manager"]
