"""A notebook cell that is run again leaves no node behind. The shell is IPython, as in a kernel."""

import sys
import warnings

import pytest

from crdtpubsub import Node
from tests.support.coroutines import async_test
from tests.support.nodes import until

pytestmark = pytest.mark.net

MISSING = "ipython is not installed: pip install -e '.[dev]'"
SUBSCRIBE = "messages = await node.subscribe('room', id='ann')"


@pytest.fixture
def shell(tmp_path, monkeypatch):
    """Provide an IPython shell like a kernel's, without the user's history."""
    shells = pytest.importorskip("IPython.core.interactiveshell", reason=MISSING)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])  # IPython replaces it
    settings = pytest.importorskip("traitlets.config", reason=MISSING).Config()
    settings.HistoryManager.enabled = False
    kind = shells.InteractiveShell
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)  # of what the notebook does not close
        shell = kind.instance(config=settings)
        yield shell
        shell.reset()
        kind.clear_instance()


async def run(shell, cell):
    done = await shell.run_cell_async(
        cell, store_history=True, transformed_cell=shell.transform_cell(cell)
    )
    done.raise_error()


@pytest.mark.parametrize(
    "start",
    [
        "node = Node(name='notebook')\nawait node.start()",
        "node = await Node(name='notebook').start()",
        "node = SyncNode(name='notebook')\nnode.start()",
    ],
)
@async_test
async def test_cell_that_is_run_again_leaves_no_node_behind(shell, start):
    """IPython keeps displayed values, so each run could leak a node and its members."""
    async with Node(name="other") as other:
        await run(shell, "from crdtpubsub import Node, SyncNode")
        for _ in range(3):
            await run(shell, start)
            subscribe = SUBSCRIBE.replace("await ", "" if "Sync" in start else "await ")
            await run(shell, subscribe)
        await until(lambda: [peer.node for peer in other.peers()] == [shell.user_ns["node"].id])
        assert [member.id for member in await other.wait_for("room")] == ["ann"]
        await run(shell, "node.close()" if "Sync" in start else "await node.close()")


@async_test
async def test_nodes_that_outputs_keep_running_are_reported(shell):
    cell = "from crdtpubsub import Node\nnode = await Node().start()\nnode.client()"
    await run(shell, cell)
    await run(shell, cell)
    with pytest.warns(UserWarning, match="2 earlier runs of this cell"):
        await run(shell, cell)
    for client in shell.user_ns["Out"].values():
        await client.node.close()
