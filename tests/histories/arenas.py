"""The network of each transport. All but local discovery are arenas of `tests.chaos`."""

import shutil
from pathlib import Path

from tests.chaos.arena import Arena
from tests.chaos.brokered import Brokered
from tests.chaos.mesh import Mesh, ProxiedProcess
from tests.chaos.netns import Namespaces
from tests.histories.settings import HOSTS, SCRIPT_HOSTS, UPLINK
from tests.support.processes.cluster import Cluster, Process
from tests.support.systems import short_directory


def create_arena(transport: str, seed: int) -> Arena | LocalCluster:
    hosts = (*HOSTS, *SCRIPT_HOSTS)
    match transport:
        case "local":
            return LocalCluster()
        case "mesh":
            return _RefusingMesh(hosts, seed=seed)
        case "netns":
            return Namespaces(hosts, seed=seed)
        case _:
            return Brokered((*hosts, UPLINK), kind=transport)


class _RefusingProcess(ProxiedProcess):
    """Its address refuses connections while the process loads, as it would without a proxy."""

    async def address(self) -> dict[str, object]:
        options = await super().address()
        await self.proxy.refuse()
        return options


class _RefusingMesh(Mesh):
    def make(self, name: str) -> Process:
        return _RefusingProcess(self, name, self.flags)


class _LocalProcess(Process):
    """Its node has no `bind`, so no peer dials its proxy."""

    async def address(self) -> dict[str, object]:
        return {}


class LocalCluster(Cluster):
    """Processes that find each other by local discovery, in a directory of their own."""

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
