"""A `Peer` and the log name the process of a node."""

import logging
import os
import pickle
import socket
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pytest

from crdtpubsub import NodeId, Peer, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, forked, nodes

ROOT = Path(__file__).resolve().parents[2]
HOST = socket.gethostname()[:63]

ASKS_ITSELF = """
from crdtpubsub import SyncNode
with SyncNode(), SyncNode() as node:
    print(node.met(timeout=30)[0].program)
"""


@async_test
async def test_peer_and_log_name_the_process(caplog: pytest.LogCaptureFixture) -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    before = time.time()
    with caplog.at_level(logging.DEBUG, "crdtpubsub"):
        async with nodes(2) as (a, _):
            (peer,) = a.peers()
    assert (peer.host, peer.pid, peer.version) == (HOST, os.getpid(), version)
    assert before - 0.001 <= peer.started_at <= time.time()
    assert pickle.loads(pickle.dumps(peer)).pid == peer.pid
    who = f"{peer.node[:8]}; {peer.program}, pid {peer.pid} on {HOST}, version {version}, started 2"
    assert any(who in line and line.endswith("Z) is alive") for line in caplog.messages)
    assert peer == Peer(NodeId(peer.node), peer.name, peer.endpoint, "alive", True)


@pytest.mark.net
@pytest.mark.parametrize("argv", [[], None, [Path("shop.py")]])
def test_node_starts_whatever_the_program_did_to_argv(
    argv: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", argv)
    with SyncNode(), SyncNode() as node:
        assert node.met(1, timeout=WAIT_S)[0].program


@pytest.mark.net
def test_node_created_before_a_fork_has_the_pid_of_the_child() -> None:
    inherited = SyncNode()

    def serve() -> None:
        with inherited:
            client = inherited.client()
            client.join("room")
            client.get(timeout=WAIT_S)

    child = forked(serve)
    try:
        with SyncNode() as node:
            node.wait_for("room", timeout=WAIT_S)
            assert [peer.pid for peer in node.peers()] == [child]
            node.publish("room", "done")
    finally:
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.net
@pytest.mark.nightly
@pytest.mark.parametrize(
    ("arguments", "program"),
    [
        (["-c", ASKS_ITSELF], "python"),
        (["-m", "shop"], "shop"),
        (["-m", "shop.jobs"], "shop.jobs"),
        (["shop"], "shop"),
        (["shop/jobs.py"], "jobs.py"),
        (["\x1b[2J" + "x" * 99], "?[2J" + "x" * 59),
    ],
    ids=["code", "package", "module", "directory", "script", "odd name"],
)
def test_program_is_a_short_name(tmp_path: Path, arguments: list[str], program: str) -> None:
    (tmp_path / "shop").mkdir()
    for name in ("shop/__main__.py", "shop/jobs.py", "\x1b[2J" + "x" * 99):
        (tmp_path / name).write_text(ASKS_ITSELF)
    printed = subprocess.check_output(
        [sys.executable, *arguments, "--token", "hunter2"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        text=True,
    )
    assert printed == f"{program}\n"
