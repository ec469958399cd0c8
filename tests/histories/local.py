"""Processes that find each other by local discovery, in a directory of their own."""

import shutil
from pathlib import Path

from tests.support.processes.cluster import Cluster, Process
from tests.support.systems import short_directory


class _LocalProcess(Process):
    """Its node has no `bind`, so no peer dials its proxy."""

    async def address(self) -> dict[str, object]:
        return {}


class LocalCluster(Cluster):
    module = Process.module

    def __init__(self) -> None:
        super().__init__(flags=())
        self._directory = short_directory()

    async def __aexit__(self, *error) -> None:
        with self._directory:
            await super().__aexit__(*error)

    def make(self, name: str) -> Process:
        process = _LocalProcess(self, name, self.flags)
        process.module = self.module
        process.wrapper = ("env", f"CRDTPUBSUB_RUNTIME_DIR={self._directory.name}")
        return process

    def move(self, process: Process) -> None:
        """Do nothing: each node chooses a new socket anyway."""

    def delete_directory(self) -> None:
        # Meanwhile, the nodes remove and restore their files.
        shutil.rmtree(Path(self._directory.name, "crdtpubsub"), ignore_errors=True)
