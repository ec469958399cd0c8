"""Short programs with a node, each in a process of its own."""

import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.processes.cluster import ROOT, STRICT, WAIT_S, without_slowness


@contextmanager
def script(text: str) -> Iterator[subprocess.Popen[str]]:
    """Run it, strictly, until it says that it is ready."""
    process = subprocess.Popen(
        [sys.executable, *STRICT, "-c", text],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    with process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line.startswith("ready"), process.stderr and process.stderr.read()
            yield process
        finally:
            process.kill()


def ended(process: subprocess.Popen[str]) -> tuple[float, str]:
    """Return the time that the process took to exit, and its stderr."""
    began_s = time.monotonic()
    _, complaints = process.communicate(timeout=WAIT_S)
    return time.monotonic() - began_s, without_slowness(complaints)


def without_interrupt(complaints: str) -> str:
    """Without the traceback that Python itself prints for a Ctrl-C nobody catches."""
    interrupt = r"Traceback \(most recent call last\):\n(?:[ \t].*\n|\n|During handling.*\n"
    interrupt += r"|Traceback.*\n|asyncio\.exceptions\.CancelledError\n)*KeyboardInterrupt\n?"
    return re.sub(interrupt, "", complaints)
