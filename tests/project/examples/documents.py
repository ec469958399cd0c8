"""The processes of examples/documents, and what a user does on its page."""

import asyncio
import json
import os
import signal
import sqlite3
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

import pytest

from crdtpubsub.testing import private_cluster
from tests.integrations.asgi.workers import answers
from tests.project.examples.browser import WAIT_S, Tab
from tests.project.examples.page import evaluates, shows
from tests.support.forking import python
from tests.support.nodes import until
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT

BACKLOG_S: Final = 180.0
POLL_S: Final = 0.5  # each poll starts a process

needs_phoenix = pytest.mark.skipif(
    not (ROOT / "examples/chat/node_modules/phoenix").exists(),
    reason="phoenix is not installed: npm install --no-save --prefix examples/chat phoenix",
)


class Service:
    """Starts the programs of the example, each in a process group of its own."""

    def __init__(self, database: Path, upload_delay_s: float, log: IO[bytes]) -> None:
        self.port = free_port()
        self.processes: list[Process] = []
        self._database = database
        self._variables = {"DATABASE": str(database), "UPLOAD_DELAY_S": str(upload_delay_s)}
        self._log = log

    async def start(self, *command: str, stdout: int | None = None) -> Process:
        process = await asyncio.create_subprocess_exec(
            *python(),
            "-m",
            *command,
            cwd=ROOT,
            env={**os.environ, **self._variables},
            stdin=DEVNULL,
            stdout=stdout or self._log,
            stderr=self._log,
            start_new_session=True,
        )
        self.processes.append(process)
        return process

    async def output_of(self, *command: str) -> str:
        process = await self.start(*command, stdout=PIPE)
        output, _ = await asyncio.wait_for(process.communicate(), BACKLOG_S)
        assert process.returncode == 0, command
        return output.decode()

    async def serve(self, *command: str) -> Process:
        server = await self.start(*command, "--port", str(self.port))
        await until(lambda: answers(self.port), timeout=WAIT_S)
        return server

    async def web(self) -> Process:
        """Start the three web processes, and no worker."""
        return await self.serve("examples.documents", "--workers", "0")

    async def worker(self) -> Process:
        worker = await self.start("examples.documents.worker", stdout=PIPE)
        assert worker.stdout is not None
        line = await asyncio.wait_for(worker.stdout.readline(), WAIT_S)
        assert line.decode() == f"worker {worker.pid} is ready\n"
        return worker

    async def bulk(self, count: int, *options: str) -> list[str]:
        """Run the script to its end, and return the names of its documents."""
        output = await self.output_of("examples.documents.bulk", str(count), *options)
        assert output == f"queued {count} documents\n"
        return [f"invoice-{number}.txt" for number in range(count)]

    async def unfinished(self) -> int:
        """Return the number of waiting and running jobs, as `crdtpubsub jobs` shows it."""
        output = await self.output_of("crdtpubsub", "jobs", "--json")
        groups = [json.loads(line) for line in output.splitlines()]
        assert not any(group["given_up"] for group in groups)
        return sum(group["waiting"] + group["running"] for group in groups)

    async def finish(self) -> list[tuple[str, int]]:
        """Wait until no job remains, and return the name and word count of each result."""
        async with asyncio.timeout(BACKLOG_S):
            while await self.unfinished():  # noqa: ASYNC110  (other processes have the jobs)
                await asyncio.sleep(POLL_S)
        with closing(sqlite3.connect(self._database)) as db:
            return sorted(db.execute("SELECT name, words FROM results"))


@asynccontextmanager
async def document_service(*, upload_delay_s: float = 0) -> AsyncIterator[Service]:
    with private_cluster(), tempfile.TemporaryDirectory() as home, tempfile.TemporaryFile() as log:
        service = Service(Path(home, "results.db"), upload_delay_s, log)
        try:
            yield service
        finally:
            for process in service.processes:
                if process.returncode is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
                await process.communicate()
            log.seek(0)
            print(log.read().decode(errors="replace"))  # shown if the test fails


async def stop(process: Process) -> None:
    """Send SIGTERM to the process and its children, and wait for its orderly end."""
    os.killpg(process.pid, signal.SIGTERM)
    assert await asyncio.wait_for(process.wait(), WAIT_S) == 0


def web_processes(server: Process) -> set[int]:
    """Return the children that uvicorn has started."""
    found = set()
    for pid in Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split():
        with suppress(OSError):
            if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes():
                found.add(int(pid))
    return found


async def reload_web(server: Process) -> None:
    """Make uvicorn replace its web processes one at a time, and wait until the last has ended."""
    await until(lambda: len(web_processes(server)) == 3, timeout=WAIT_S)
    old = web_processes(server)
    server.send_signal(signal.SIGHUP)
    await until(lambda: not old & web_processes(server), timeout=WAIT_S)


async def upload(tab: Tab, names: Sequence[str], text: str) -> None:
    """Choose files on the page, and wait until the service has accepted all of them."""
    await tab.eval(f"""{{
      const chosen = new DataTransfer()
      for (const name of {json.dumps(names)}) chosen.items.add(new File([{json.dumps(text)}], name))
      document.querySelector("#status").textContent = ""
      files.files = chosen.files
      files.dispatchEvent(new Event("change"))
    }}""")
    (status,) = await shows(tab, "#status", all)
    assert status.startswith("Queued "), status


class Row(NamedTuple):
    """A running job on the page."""

    name: str
    worker: int
    percent: int
    history: str


ROWS: Final = """[...document.querySelectorAll("#running li")].map((row) => [
  row.querySelector("b").textContent,
  Number(row.querySelector(".worker").textContent.split(" ")[1]),
  row.querySelector("progress").value,
  row.querySelector(".moved").textContent])"""


async def running(tab: Tab, expected: Callable[[Row], object], count: int = 1) -> list[Row]:
    """Wait until at least `count` running jobs satisfy `expected`, and return those."""

    def matching(rows: list[Any]) -> list[Row]:
        return [row for row in map(Row._make, rows) if expected(row)]

    return matching(await evaluates(tab, ROWS, lambda rows: len(matching(rows)) >= count))
