"""Helpers for CLI tests: run commands as real processes in an isolated cluster."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from crdtpubsub import SyncNode
from crdtpubsub._util import system
from crdtpubsub.cli.__main__ import main
from tests.support.brokers import KINDS, Broker
from tests.support.forking import python
from tests.support.nodes import wait_until
from tests.support.systems import WINDOWS, runs

ROOT: Final = Path(__file__).resolve().parents[2]
COMMAND: Final = (*python("-W", "error"), "-m", "crdtpubsub.cli")
WITHIN_S: Final = 60.0
ALONE: Final = re.compile(r"crdtpubsub: no other node has answered .*\n")
"""A command prints this whenever the test is slow to start the second node."""

GONE_WITHIN_S: Final = 10.0
UNUSABLE_SETTINGS: Final = {
    f"CRDTPUBSUB_{name}": "${NOT_SET}" for name in ("SECRET", "CLUSTER", "NAME", "STATE_DIR")
}
"""Variables with which no node starts, to show that a command does not read them."""


def _environment(world: str, env: dict[str, str]) -> dict[str, str]:
    clean = {key: value for key, value in os.environ.items() if not key.startswith("CRDTPUBSUB_")}
    return {**clean, system.RUNTIME_VARIABLE: world, **env}


def run(
    world: str, *arguments: str, stdin: bytes = b"", **env: str
) -> subprocess.CompletedProcess[str]:
    """Run a command to completion: in this process for speed, unless it reads stdin."""
    if stdin:
        return run_process(world, *arguments, stdin=stdin, **env)
    out, err = StringIO(), StringIO()
    with (
        patch.dict(os.environ, _environment(world, env), clear=True),
        redirect_stdout(out),
        redirect_stderr(err),
    ):
        try:
            code = main(arguments)
        except SystemExit as left:
            code = int(str(left.code))
    return subprocess.CompletedProcess(arguments, code, out.getvalue(), err.getvalue())


def run_process(
    world: str, *arguments: str, stdin: bytes = b"", **env: str
) -> subprocess.CompletedProcess[str]:
    """Run a command to completion in a child process."""
    done = subprocess.run(
        [*COMMAND, *arguments],
        cwd=ROOT, env=_environment(world, env), input=stdin, capture_output=True,
        timeout=WITHIN_S, check=False,
    )  # fmt: skip
    out, err = (text.decode().replace(os.linesep, "\n") for text in (done.stdout, done.stderr))
    return subprocess.CompletedProcess(done.args, done.returncode, out, err)


def records(done: subprocess.CompletedProcess[str]) -> list[dict[str, Any]]:
    """Parse the output of a command that ran with --json."""
    return [json.loads(line) for line in done.stdout.splitlines()]


class Running:
    """A command that runs until it is stopped."""

    def __init__(self, process: subprocess.Popen[str], signal_file: Path) -> None:
        self.process = process
        self._signal_file = signal_file

    def line(self) -> str:
        """Return the next line of stdout."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().rstrip("\n")

    def record(self) -> dict[str, Any]:
        """Return the next line of stdout, parsed as JSON."""
        found: dict[str, Any] = json.loads(self.line())
        return found

    def word(self) -> str:
        """Return the next line of stderr, other than `ALONE`."""
        assert self.process.stderr is not None
        line = self.process.stderr.readline()
        return self.word() if ALONE.match(line) else line.rstrip("\n")

    def end(self, how: signal.Signals = signal.SIGINT) -> tuple[int, str, str]:
        """Return the exit code and the remaining stdout and stderr, without `ALONE`."""
        if WINDOWS:  # Ctrl-Break stands for SIGTERM
            self._signal_file.write_text(f"{how if how == signal.SIGINT else signal.SIGBREAK:d}")
        else:
            self.process.send_signal(how)
        out, err = self.process.communicate(timeout=WITHIN_S)
        return self.process.returncode, out, ALONE.sub("", err)


@contextmanager
def running(world: str, *arguments: str, **env: str) -> Iterator[Running]:
    """Start a command, and kill it on exit if it is still running."""
    command, signal_file = COMMAND, Path(world, f"signal-{os.urandom(6).hex()}")
    if WINDOWS:
        signal_file.touch()
        command = (*COMMAND[:-1], "tests.cli.signalled", str(signal_file))
    with subprocess.Popen(
        [*command, *arguments],
        cwd=ROOT, env=_environment(world, env), text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as process:  # fmt: skip
        try:
            yield Running(process, signal_file)
        finally:
            process.kill()


@contextmanager
def subscriber(world: str, *arguments: str, **env: str) -> Iterator[Running]:
    """Start `sub`, and wait until it has subscribed."""
    with running(world, "sub", *arguments, **env) as sub:
        assert " is in " in sub.word()
        yield sub


def start_first_node(
    stack: ExitStack, transport: str, name: str
) -> tuple[SyncNode, dict[str, Any], list[str]]:
    """Return a node, and the arguments with which another node and a command join it."""
    if transport in KINDS:
        url = stack.enter_context(Broker(transport)).url
        node = stack.enter_context(SyncNode(name=name, broker=url))
        return node, {"broker": url}, ["--broker", url]
    if transport == "tcp":
        node = stack.enter_context(SyncNode("tcp://127.0.0.1:*", name=name))
        return node, {"seeds": [node.endpoint]}, ["--seed", node.endpoint]
    return stack.enter_context(SyncNode(name=name)), {}, []


def wait_gone(pids: list[int]) -> None:
    wait_until(
        lambda: not any(map(runs, pids)),
        timeout=GONE_WITHIN_S,
        why=lambda: f"{[pid for pid in pids if runs(pid)]} of {pids} still run",
    )
