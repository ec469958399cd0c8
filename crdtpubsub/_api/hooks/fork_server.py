"""Gives the children of `multiprocessing`'s fork server the current environment, for tests.

By default, `multiprocessing` starts its children from a fork server. That server keeps the
environment of its first use, so a child would join the cluster of an earlier test, or the running
application. Restarting it is no remedy: it ends only after its last child.
"""

import multiprocessing
import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any, Final

from crdtpubsub._api.environment import PREFIX
from crdtpubsub._util.private_parts import private_attribute

STOP_S: Final = 1.0
"""The wait for a server to end. It lasts this long only while a child of that server still runs."""


@contextmanager
def fork_servers_follow_environment() -> Iterator[None]:
    """Start children from separate fork servers, one for each set of `CRDTPUBSUB_*` values.

    The process's own fork server and its children stay as they are.
    """
    if "forkserver" not in multiprocessing.get_all_start_methods():
        yield
        return
    forkserver: Any = import_module("multiprocessing.forkserver")
    servers: dict[frozenset[tuple[str, str]], Any] = {}

    def connect_to_new_process(fds: Sequence[int]) -> Any:
        variables = frozenset(x for x in os.environ.items() if x[0].startswith(PREFIX))
        server = servers.setdefault(variables, _new_server(forkserver))
        return server.connect_to_new_process(fds)

    # `multiprocessing` calls this function of the module to start each child.
    outer = forkserver.connect_to_new_process
    forkserver.connect_to_new_process = connect_to_new_process
    try:
        yield
    finally:
        forkserver.connect_to_new_process = outer
        for server in servers.values():
            _stop(server)


def _new_server(forkserver: Any) -> Any:
    """Return a server that preloads the same modules as the process's own. It starts on demand."""
    server = forkserver.ForkServer()
    # `set_forkserver_preload` is a bound method of the process's own server. If a private attribute
    # is missing, `private_attribute` logs the `otherwise` text, and returns None.
    modules = private_attribute(
        getattr(forkserver.set_forkserver_preload, "__self__", None),
        "_preload_modules",
        of="ForkServer",
        otherwise="the children of a test do not get the modules of set_forkserver_preload",
    )
    if modules is not None:
        server.set_forkserver_preload(modules)
    return server


def _stop(server: Any) -> None:
    stop = private_attribute(
        server, "_stop", of="ForkServer", otherwise="a fork server stays after each test"
    )
    if stop is not None:
        stopping = threading.Thread(target=stop, name="crdtpubsub-fork-server", daemon=True)
        stopping.start()
        stopping.join(STOP_S)
