"""Child processes that answer commands, one line of JSON each."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from tests.support.forking import python

QUICK = {"suspicion_mult": 1.0, "suspicion_max_mult": 1.0}
"""A silent peer is hidden after about a second."""


class Worker:
    """A process that runs `program` with the crdtpubsub in the directory `package`."""

    def __init__(self, package: Path, port: int, name: str, seeds: list[str], program: str) -> None:
        self.name = name
        self._process = subprocess.Popen(
            [*python(), "-c", program, json.dumps([port, name, seeds])],
            cwd=package,
            env={**os.environ, "PYTHONPATH": str(package)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def answer(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, f"{self.name} ended"
        return json.loads(line)

    def send_command(self, *said: object) -> None:
        assert self._process.stdin is not None
        print(json.dumps(said), file=self._process.stdin, flush=True)

    def ask(self, *said: object) -> Any:
        self.send_command(*said)
        return self.answer()

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        with self._process:
            assert self._process.wait(30) == 0

    def wait(self) -> int:
        """Return the exit code, once the process has ended by itself."""
        return self._process.wait(30)

    @property
    def pid(self) -> int:
        return self._process.pid

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        with self._process:
            self._process.kill()
