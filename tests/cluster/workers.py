"""Processes of any release that work in one cluster."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any, Final

from tests.support.forking import python

WORKER: Final = """
import json, sys, threading
from crdtpubsub import Change, SyncNode

port, name, seeds = json.loads(sys.argv[1])
node = SyncNode(f"tcp://127.0.0.1:{port}", name=name, seeds=seeds).start()
room = node.subscribe("room", id=name, meta={"worker": name})
room.__enter__()
left, watch = [], node.watch("room")
next(watch)

def look():
    for item in watch:
        if isinstance(item, Change):
            left.extend(member.id for member in item.left)

threading.Thread(target=look, daemon=True).start()
print(json.dumps("ready"), flush=True)
for line in sys.stdin:
    verb, *given = json.loads(line)
    if verb == "wait":
        said = sorted(member.id for member in node.wait_for("room", given[0], timeout=30))
    elif verb == "count":
        said = node.count("room")
    elif verb == "left":
        said, left[:] = left[:], []
    elif verb == "publish":
        receipt = node.publish("room", given[0], confirm=30, headers={"by": name})
        said = receipt.members
    elif verb == "read":
        said = [room.get(timeout=30).data for _ in range(given[0])]
    print(json.dumps(said), flush=True)
node.close()
"""

QUICK = {"suspicion_mult": 1.0, "suspicion_max_mult": 1.0}
"""A silent peer is hidden after about a second."""


class Worker:
    """A process with a node and one member of `room`."""

    def __init__(
        self, package: Path, port: int, name: str, seeds: list[str], program: str = WORKER
    ) -> None:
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

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        with self._process:
            self._process.kill()
