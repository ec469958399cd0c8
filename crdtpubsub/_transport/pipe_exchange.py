"""Hands this node's pipe to the other nodes of its host, and fetches theirs.

A node listens at `X.pipe`, beside its socket `X.sock`, and sends each caller two descriptors.
Only the thread that polls the selector uses this module, except for `renew`.
"""

import contextlib
import selectors
from collections.abc import Callable
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from crdtpubsub._transport import fork
from crdtpubsub._transport.ipc import touch_socket
from crdtpubsub._transport.pipe import PAGE_BYTES, Pipe
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import close, socket

PIPE_SUFFIX: Final = ".pipe"
"""As long as ".sock", so that the path fits. Local discovery removes those of killed nodes."""

GREETING: Final = b"crdtpubsub pipe 1"
"""Names the version of the page. Each entry names its own."""

RETRY_S: Final = 5.0


class PipeExchange:
    def __init__(
        self, endpoint: str, selector: selectors.BaseSelector, on_opened: Callable[[str], None]
    ) -> None:
        """Create this node's pipe, or raise `OSError` and leave nothing behind."""
        self._path = pipe_path(endpoint)
        self._selector = selector
        self._on_opened = on_opened
        self._listener: socket.socket | None = None
        self._restored: socket.socket | None = None  # a listener that is not watched yet
        self._retired: socket.socket | None = None  # see `SocketFile._retired_fds`
        self._fetching: dict[str, socket.socket] = {}
        self._retry_at: dict[str, float] = {}
        self.of_peers: dict[str, Pipe] = {}
        with contextlib.ExitStack() as undo:
            self._page_fd = system.unnamed_memory(PAGE_BYTES)
            undo.callback(close, self._page_fd)
            fd = system.unnamed_fifo()
            undo.callback(close, fd)
            _check_plenty_of_descriptors(fd)
            self.own = Pipe(fd, self._page_fd)
            undo.pop_all()
        self.renew(may_create=True)
        self.listen()

    def close(self) -> None:
        """Leave the file to `LocalEntry.leave`, which can wait for the disk without the lock."""
        self.drop_all()
        self._close_listener()
        self.own.close()
        close(self._page_fd)

    def close_unwatched(self) -> None:
        """Call this after the last `renew`."""
        for listener in (self._restored, self._retired):
            if listener is not None:
                listener.close()
        self._restored = None
        self._retired = None

    # ---------------------------------------------------------------- this node's pipe

    def renew(self, *, may_create: bool) -> None:
        """Renew the file, or create a listener for `listen`. While that fails, peers use the links.

        This may wait for the disk. Any thread may call it, but not during `listen`.
        """
        is_listening = self._listener is not None and self._restored is None
        self.close_unwatched()
        if (is_listening and touch_socket(self._path)) or not may_create:
            return
        with contextlib.suppress(OSError), contextlib.ExitStack() as undo:
            listener = undo.enter_context(_unix_socket())
            _check_plenty_of_descriptors(listener.fileno())
            self._path.unlink(missing_ok=True)
            listener.bind(str(self._path))
            listener.listen()
            touch_socket(self._path)
            self._restored = listener
            undo.pop_all()

    def listen(self) -> None:
        """Serve the listener that `renew` has created, if any."""
        if self._restored is None:
            return
        with contextlib.suppress(OSError):
            self._selector.register(self._restored, selectors.EVENT_READ, self._on_caller)
            if self._listener is not None:
                self._selector.unregister(self._listener)
            self._retired = self._listener
            self._listener = self._restored
            self._restored = None

    def _close_listener(self) -> None:
        if self._listener is not None:
            self._selector.unregister(self._listener)
            self._listener.close()
            self._listener = None

    def _on_caller(self, _events: object) -> None:
        assert self._listener is not None
        try:
            system.accept_and_send(self._listener, GREETING, [self.own.fd, self._page_fd])
        except BlockingIOError, ConnectionError:
            pass  # the caller has given up
        except OSError:  # without a free descriptor, this caller would end every poll
            self._close_listener()

    # ---------------------------------------------------------------- the pipes of peers

    def may_fetch(self, endpoint: str, peers_max: int) -> bool:
        if endpoint in self.of_peers or endpoint in self._fetching:
            return False
        is_local = endpoint.startswith("ipc://") and endpoint.endswith(".sock")
        has_room = len(self.of_peers) + len(self._fetching) < peers_max
        return is_local and has_room and system.monotonic() >= self._retry_at.get(endpoint, -inf)

    def fetch(self, endpoint: str) -> None:
        self._retry_at[endpoint] = system.monotonic() + RETRY_S
        with contextlib.suppress(OSError), contextlib.ExitStack() as undo:
            connection = undo.enter_context(_unix_socket())
            _check_plenty_of_descriptors(connection.fileno())
            connection.connect(str(pipe_path(endpoint)))
            on_answer = partial(self._on_answer, endpoint)
            self._selector.register(connection, selectors.EVENT_READ, on_answer)
            self._fetching[endpoint] = connection
            undo.pop_all()

    def _on_answer(self, endpoint: str, _events: object) -> None:
        with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as stack:
            stack.callback(self._stop_fetching, endpoint)
            greeting, fds = system.receive_descriptors(self._fetching[endpoint], 2)
            try:
                if greeting == GREETING and len(fds) == 2:
                    self.of_peers[endpoint] = Pipe(*fds)
                    del fds[0]
                    self._on_opened(endpoint)
            finally:
                for fd in fds:
                    close(fd)

    def _stop_fetching(self, endpoint: str) -> None:
        if (connection := self._fetching.pop(endpoint, None)) is not None:
            self._selector.unregister(connection)
            connection.close()

    def drop(self, endpoint: str) -> None:
        """Close a peer's pipe. No other thread may be writing."""
        self._retry_at.pop(endpoint, None)
        self._stop_fetching(endpoint)
        if (pipe := self.of_peers.pop(endpoint, None)) is not None:
            pipe.close()

    def drop_all(self) -> bool:
        """Close the pipes of all peers; return whether that has freed descriptors."""
        endpoints = [*self.of_peers, *self._fetching]
        for endpoint in endpoints:
            self.drop(endpoint)
            self._retry_at[endpoint] = system.monotonic() + RETRY_S
        return bool(endpoints)


def pipe_path(endpoint: str) -> Path:
    return Path(endpoint.removeprefix("ipc://")).with_suffix(PIPE_SUFFIX)


def _unix_socket() -> socket.socket:
    created = socket.socket(system.AF_UNIX, socket.SOCK_STREAM)
    created.setblocking(False)
    fork.owned_by_python(created.fileno())
    return created


def _check_plenty_of_descriptors(lowest_free_fd: int) -> None:
    limit = system.file_limit()
    if limit is not None and lowest_free_fd > limit // 2:
        raise OSError("the remaining descriptors are for links, and for the application")
