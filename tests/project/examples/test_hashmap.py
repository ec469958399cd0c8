"""The programs of docs/from-a-hashmap.md print what the page shows, and leave nothing behind."""

import multiprocessing
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.project.pages import ROOT, programs, save_programs
from tests.support.processes.cluster import STRICT
from tests.support.systems import needs_unix, short_directory

pytestmark = [pytest.mark.slow, pytest.mark.net, needs_unix("ipc transport")]

PAGE: Final = "docs/from-a-hashmap.md"
CLUSTERS: Final = ["demo.py", "sharding.py", "homes.py", "heartbeats.py"]

RESTART: Final = """
from tempfile import TemporaryDirectory

from demo import run_until, show, start
from node import Node

if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        process = start(Node, "node1", directory, "amy")
        start(Node, "node2", directory)
        node = Node("node0", directory)
        run_until(node, lambda: node.members("room"))
        node.del_client("room", "amy@node1")
        process.kill()
        process.join()
        start(Node, "node1", directory, "ann")
        run_until(node, lambda: node.members("room"))
        node.send_msg("room", "hello")
        show(node, "restarted")
"""

PAUSE: Final = """
import os
import signal
from tempfile import TemporaryDirectory

from demo import run_until, start
from heartbeats import HeartbeatNode, show

if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        process = start(HeartbeatNode, "node1", directory, "amy")
        node = HeartbeatNode("node0", directory)
        node.add_channel("room")
        node.add_client("room", "bob")
        run_until(node, lambda: "node1" in node.alive)
        os.kill(process.pid, signal.SIGSTOP)
        run_until(node, lambda: "node1" not in node.alive)
        show(node, "paused")
        os.kill(process.pid, signal.SIGCONT)
        run_until(node, lambda: "node1" in node.alive)
        show(node, "resumed")
"""


@pytest.fixture
def directory() -> Iterator[Path]:
    with short_directory() as path:
        save_programs(PAGE, Path(path))
        yield Path(path)


def shown_output(name: str) -> str:
    page = (ROOT / PAGE).read_text("utf-8")
    (shown,) = re.findall(rf'title="{name}"\n.*?```text\n(.*?)```', page, re.DOTALL)
    return str(shown)


def edit(program: Path, old: str, new: str) -> None:
    text = program.read_text("utf-8")
    assert text.count(old) == 1
    program.write_text(text.replace(old, new), "utf-8")


def run(program: Path) -> tuple[int, str, str]:
    """Return the exit code, stdout and stderr.

    Child processes inherit the pipes, so one that keeps running causes a timeout.
    """
    with subprocess.Popen(
        [sys.executable, "-B", *STRICT, program.name],
        cwd=program.parent,
        env={**os.environ, "TMPDIR": str(program.parent)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            stdout, stderr = process.communicate(timeout=60)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            raise
    return process.returncode, stdout, stderr


def leftover_files(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()} - set(programs(PAGE))


@pytest.mark.parametrize("name", ["control.py", "lww.py", "orset.py", *CLUSTERS])
def test_program_prints_the_output_on_the_page(name: str, directory: Path) -> None:
    assert run(directory / name) == (0, shown_output(name), "")
    assert not leftover_files(directory)


@pytest.mark.parametrize("method", multiprocessing.get_all_start_methods())
@pytest.mark.parametrize("name", CLUSTERS)
def test_every_start_method_works(name: str, method: str, directory: Path) -> None:
    guard = 'if __name__ == "__main__":\n'
    setting = f"    multiprocessing.set_start_method({method!r})\n"
    edit(directory / name, guard, f"import multiprocessing\n{guard}{setting}")
    assert run(directory / name) == (0, shown_output(name), "")
    assert not leftover_files(directory)


def test_demo_times_out_if_a_node_crashes(directory: Path) -> None:
    edit(directory / "node.py", "self.name = name", "self.name = name; assert name == 'node0'")
    edit(directory / "demo.py", "monotonic() + 30", "monotonic() + 1")
    code, _, stderr = run(directory / "demo.py")
    assert code == 1
    assert "a node did not answer" in stderr
    assert not leftover_files(directory)


def test_nodes_exit_if_the_demo_is_killed(directory: Path) -> None:
    kill = "import signal; signal.raise_signal(signal.SIGKILL)"
    edit(directory / "demo.py", 'node.del_channel("room")', kill)
    code, _, _ = run(directory / "demo.py")
    assert code == -signal.SIGKILL


def test_restarted_node_keeps_its_new_clients(directory: Path) -> None:
    (directory / "restart.py").write_text(RESTART, "utf-8")
    expected = (
        "restarted\n"
        "  node0 stores {'room': ['ann@node1']}\n"
        "  node1 stores {'room': ['ann@node1']}\n"
        "    ann received hello\n"
        "  node2 stores {'room': ['ann@node1']}\n"
    )
    assert run(directory / "restart.py") == (0, expected, "")


def test_paused_node_is_listed_again(directory: Path) -> None:
    (directory / "pause.py").write_text(PAUSE, "utf-8")
    expected = (
        "paused: lists ['bob@node0'], hides ['amy@node1']\n"
        "resumed: lists ['amy@node1', 'bob@node0'], hides []\n"
    )
    assert run(directory / "pause.py") == (0, expected, "")


def test_false_timeouts_do_not_change_the_output(directory: Path) -> None:
    """Running nodes often miss a timeout this short, as they would on a slow machine."""
    edit(directory / "heartbeats.py", "TIMEOUT_S = 1", "TIMEOUT_S = 0.03")
    assert run(directory / "heartbeats.py") == (0, shown_output("heartbeats.py"), "")


def test_deleting_a_channel_at_its_home_reaches_its_clients(directory: Path) -> None:
    edit(directory / "homes.py", '"send_msg", "room", "hello"', '"del_channel", "room"')
    code, stdout, _ = run(directory / "homes.py")
    assert code == 0
    assert stdout.count("amy received exit") == 1
    assert "'room'" not in stdout
