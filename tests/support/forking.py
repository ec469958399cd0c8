"""Starts Python processes by forking a server that has already imported the package.

Starting an interpreter and importing the package costs ten times as much, and the tests start
hundreds. To fork, put `*python(...)` in place of `sys.executable` in a command for `subprocess` or
`asyncio.create_subprocess_exec`. The process is an ordinary child of the caller, with its own pid,
environment, signals, exit handlers and exit code.

Keep `sys.executable` to test imports, or anything else that happens before the first node. The
nightly run, other systems than Linux, commands with the argument `gevent`, and those behind a
prefix such as `ip netns exec` start a new interpreter anyway.
"""

import atexit
import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, Final

from tests.support import fork_server
from tests.support.fork_server import Request

ROOT: Final = Path(__file__).resolve().parents[2]
PR_SET_CHILD_SUBREAPER: Final = 36

_servers: dict[tuple[object, ...], socket.socket] = {}
_lock = threading.Lock()


def python(*flags: str, imports: str = "") -> tuple[str, ...]:
    """Return the start of a command. It continues with `-m`, `-c` or a script.

    Args:
        flags: options of the interpreter.
        imports: more modules that the server imports, separated by spaces.
    """
    # An interpreter ignores an `-X` option that it does not know.
    return (sys.executable, *flags, f"-Xforked=crdtpubsub {imports}".rstrip())


def install() -> None:
    """Make `subprocess` fork the commands of `python`. Its public API has no hook for that."""
    if sys.platform != "linux":
        return
    start_program, owner = subprocess._fork_exec, os.getpid()

    def start(command: list[Any], *options: Any) -> int:
        words = [os.fsdecode(word) for word in command]
        marks = [n for n, word in enumerate(words) if word.startswith("-Xforked=")]
        patches_first = "gevent" in words  # gevent must precede the imports
        if not marks or words[0] != sys.executable or patches_first or os.getpid() != owner:
            return start_program(command, *options)
        _, _, kept, directory, variables, stdin, _, _, stdout, _, stderr, *_ = options
        group_and_user, (umask, preexec_fn) = options[15:19], options[19:21]
        if len(kept) > 1 or umask != -1 or preexec_fn or group_and_user != (-1, None, None, None):
            return start_program(command, *options)  # the server does not apply these options
        pairs = (os.fsdecode(variable).split("=", 1) for variable in variables or ())
        request = Request(
            arguments=words[marks[0] + 1 :],
            directory=str(Path(directory or ".").absolute()),
            environment=dict(os.environ if variables is None else pairs),
            new_session=options[14],
        )
        streams = [own if x == -1 else x for own, x in enumerate((stdin, stdout, stderr))]
        return _fork(words[: marks[0] + 1], request, streams)

    subprocess._fork_exec = start
    subprocess._USE_POSIX_SPAWN = False


def _fork(interpreter: list[str], request: Request, streams: list[int]) -> int:
    variables = {name: x for name, x in request.environment.items() if name != "PYTHONPATH"}
    searched = [Path(request.directory, entry) for entry in request.search_path()]
    release = next((str(x) for x in searched if (x / "crdtpubsub/__init__.py").exists()), str(ROOT))
    settings = sorted((name, x) for name, x in variables.items() if name.startswith("PYTHON"))
    key = (*interpreter, release, *settings, Path("/proc/thread-self/ns/net").readlink())
    with _lock:
        # If this call is interrupted, the next one must not read its answer.
        server = _servers.pop(key, None) or _start_server(interpreter, release, variables)
        _adopt_orphans(enabled=True)
        try:
            socket.send_fds(server, [json.dumps(request).encode()], streams)
            pid = server.recv(32)
        finally:
            _adopt_orphans(enabled=False)
        assert pid, "the fork server has ended"
        _servers[key] = server
    return int(pid)


def _start_server(interpreter: list[str], release: str, variables: dict[str, str]) -> socket.socket:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        pid = os.posix_spawn(
            sys.executable,
            [*interpreter, fork_server.__file__, release],
            variables,
            file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)],
        )
    atexit.register(_stop_server, ours, pid, os.getpid())
    return ours


def _stop_server(server: socket.socket, pid: int, owner: int) -> None:
    if os.getpid() == owner:
        server.shutdown(socket.SHUT_RDWR)
        os.waitpid(pid, 0)
    server.close()


def _adopt_orphans(*, enabled: bool) -> None:
    assert ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(enabled), 0, 0, 0) == 0
