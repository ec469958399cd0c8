"""The server of `tests.support.forking`. Its standard input is a socket with requests."""

import builtins
import gc
import importlib
import io
import json
import os
import runpy
import socket
import sys
from pathlib import Path
from types import ModuleType
from typing import NamedTuple


class Request(NamedTuple):
    arguments: list[str]
    directory: str
    environment: dict[str, str]
    new_session: bool

    def search_path(self):
        """Return what an interpreter puts into `sys.path` before the standard library."""
        script = Path(self.directory, self.arguments[0])
        first = {"-c": "", "-m": self.directory}.get(self.arguments[0], str(script.parent))
        return [first, *filter(None, self.environment.get("PYTHONPATH", "").split(os.pathsep))]


def serve():
    """Fork a process for each request. Return the request in that process, and only there."""
    with socket.socket(fileno=os.dup(0)) as caller:
        while True:
            data, streams, *_ = socket.recv_fds(caller, 2**18, 3)
            if not data:
                os._exit(0)
            request = Request(*json.loads(data))
            if (pid := fork_orphan(new_session=request.new_session)) == 0:
                break
            for stream in streams:
                os.close(stream)
            caller.send(b"%d" % pid)
    for name, stream in zip(("stdin", "stdout", "stderr"), streams, strict=True):
        redirect(name, stream)
    return request


def fork_orphan(*, new_session):
    """Fork twice, and let the first child exit, so that the caller adopts the second."""
    server, child = socket.socketpair()
    with server, child:
        if first := os.fork():
            child.close()
            os.waitpid(first, 0)
            return int(server.recv(32))
        if os.fork():
            os._exit(0)
        if new_session:
            os.setsid()
        child.send(b"%d" % os.getpid())
    return 0


def redirect(name, descriptor):
    """Replace a standard stream. The old object remembers what kind of file the server had."""
    old = getattr(sys, name)
    number = os.dup2(descriptor, old.fileno())
    os.close(descriptor)
    buffering = 0 if old.write_through and number else -1
    file = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
    by_line = name == "stderr" or file.isatty()
    new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", by_line, old.write_through)
    setattr(sys, name, new)
    setattr(sys, f"__{name}__", new)


def run(request):
    """Run the request as an interpreter would."""
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.environment)
    sys.path[:1] = request.search_path()
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__builtins__ = builtins
    match request.arguments:
        case ["-m", module, *rest]:
            sys.argv = ["-m", *rest]
            runpy._run_module_as_main(module)  # `run_module` would free its globals before the exit
        case ["-c", source, *rest]:
            sys.argv = ["-c", *rest]
            exec(compile(source, "<string>", "exec"), vars(main))
        case [script, *_]:
            path = Path(script).absolute()
            sys.argv, main.__file__ = request.arguments, str(path)
            exec(compile(path.read_bytes(), path, "exec"), vars(main))


if __name__ == "__main__":
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # as `subprocess` does
    sys.path[0] = sys.argv[1]
    for name in sys._xoptions.pop("forked").split():
        importlib.import_module(name)
    gc.freeze()  # or each child would copy these objects in its first collection
    run(serve())
