"""Tests of users' programs, side by side: each has a cluster of its own."""

from __future__ import annotations

import asyncio
import inspect
import os
import subprocess
import sys
import textwrap
from importlib.metadata import entry_points
from pathlib import Path
from typing import Final

import pytest

import pytest_crdtpubsub
from crdtpubsub import Node, SyncNode
from crdtpubsub.testing import private_cluster
from tests.cluster.cluster import ROOT

pytestmark = pytest.mark.net

ALONE: Final = """
import asyncio
import subprocess
import sys

import pytest
from crdtpubsub import Node

CHILD = '''
from crdtpubsub import SyncNode
with SyncNode() as node:
    print(len(node.met(timeout=10)))
'''

async def main():
    async with Node() as node, node.subscribe("room") as messages:
        for _ in range(10):
            assert (await node.publish("room", "mine")).members == 1
            assert (await messages.get(timeout=10)).data == "mine"
            assert len(node.members("room")) == 1
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", CHILD, stdout=-1)
        assert (await child.communicate())[0] == b"1\\n"

@pytest.mark.parametrize("number", range(3))
def test_room(number):
    asyncio.run(main())
"""
SETTINGS: Final = "[pytest]\nusefixtures = crdtpubsub_cluster\n"


def example() -> str:
    """The test in the help of the fixture."""
    words = inspect.getdoc(inspect.unwrap(pytest_crdtpubsub.crdtpubsub_cluster)) or ""
    lines = words.splitlines()
    begin = next(n for n, line in enumerate(lines) if line.startswith("    "))
    end = next(n for n, line in enumerate(lines) if n > begin and line and line[0] != " ")
    return textwrap.dedent("\n".join(lines[begin:end]))


@pytest.mark.nightly
@pytest.mark.parametrize("test", [ALONE, example()], ids=["side by side", "its help"])
def test_the_fixture_keeps_tests_apart(test: str, tmp_path: Path) -> None:
    (tmp_path / "test_room.py").write_text(test, "utf-8")
    (tmp_path / "pytest.ini").write_text(SETTINGS, "utf-8")
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-n", "3", "-p", "no:cacheprovider"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        check=False,
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr


IMPORTS: Final = """
import sys

def test_imports():
    import crdtpubsub.testing

    modules = [module for name, module in sys.modules.items() if name.startswith("crdtpubsub")]
    assert len(modules) > 1
    assert {type(module.__loader__).__name__ for module in modules} == {"SourceFileLoader"}
"""


@pytest.mark.slow
@pytest.mark.parametrize("before", ["pass", "import crdtpubsub"])
def test_pytest_neither_rewrites_the_package_nor_warns(before: str, tmp_path: Path) -> None:
    """pytest rewrites the packages that an installed wheel lists beside its plugin."""
    wheel = tmp_path / "crdtpubsub-0.dist-info"
    wheel.mkdir()
    (wheel / "METADATA").write_text("Name: crdtpubsub\nVersion: 0\n")
    (wheel / "RECORD").write_text("crdtpubsub/__init__.py,,\npytest_crdtpubsub.py,,\n")
    (wheel / "entry_points.txt").write_text("[pytest11]\ncrdtpubsub = pytest_crdtpubsub\n")
    for name in ("crdtpubsub", "pytest_crdtpubsub.py"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / "test_it.py").write_text(IMPORTS)
    slow = [f"-pno:{x.name}" for x in entry_points(group="pytest11") if x.name != "crdtpubsub"]
    program = f"{before}; import pytest; raise SystemExit(pytest.main())"
    ran = subprocess.run(
        [sys.executable, "-c", program, "-q", "-Werror", *slow, "test_it.py"],
        cwd=tmp_path, capture_output=True, text=True, timeout=110, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_nodes_of_a_private_cluster_meet_no_others() -> None:
    async def main() -> None:
        async with Node(name="outside"):
            with private_cluster():
                async with Node(name="a") as one, Node(name="b") as other:
                    assert [peer.name for peer in await one.met(timeout=10)] == ["b"]
                    assert [peer.name for peer in await other.met(timeout=10)] == ["a"]
            assert "CRDTPUBSUB_RUNTIME_DIR" not in os.environ

    asyncio.run(main())


def test_private_cluster_hides_the_addresses_in_the_environment(monkeypatch) -> None:
    with SyncNode(bind="tcp://127.0.0.1:*") as outside:
        variables = {"SEEDS": outside.endpoint, "BIND": "tcp://127.0.0.1:*"}
        for name, value in variables.items():
            monkeypatch.setenv(f"CRDTPUBSUB_{name}", value)
        with private_cluster(), SyncNode.from_env() as program, SyncNode() as other:
            assert [peer.node for peer in other.met(timeout=10)] == [program.id]
            assert [peer.node for peer in program.met(timeout=10)] == [other.id]
        assert {name: os.environ[f"CRDTPUBSUB_{name}"] for name in variables} == variables


def test_a_private_cluster_has_its_own_shared_nodes() -> None:
    outside = SyncNode.shared()
    for _ in range(2):
        with private_cluster():
            node = SyncNode.shared()
            assert node.id != outside.id
            with SyncNode() as other:
                assert [peer.node for peer in other.met(timeout=10)] == [node.id]
        assert not node.healthy
    assert SyncNode.shared().id == outside.id
    outside.close()
