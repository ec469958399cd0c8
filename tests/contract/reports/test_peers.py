"""A `Peer` and the log name the process of a node. A wait that fails names the peer at fault."""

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

from crdtpubsub import Config, Node, NodeId, NotSeenError, Peer, SyncNode
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import WAIT_S, nodes
from tests.support.releases import ROOT

pytestmark = pytest.mark.net

HOST = socket.gethostname()[:63]
ASKS_ITSELF = """
from crdtpubsub import SyncNode
with SyncNode(), SyncNode() as node:
    print(node.met(timeout=30)[0].program)
"""


@async_test
async def test_peer_and_log_name_the_process(setup, caplog):
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    before = time.time()
    with caplog.at_level(logging.DEBUG, "crdtpubsub"):
        async with setup.scopes(2) as [here, _]:
            (peer,) = here.node.peers()
    assert (peer.host, peer.pid, peer.version) == (HOST, os.getpid(), version)
    assert before - 0.001 <= peer.started_at <= time.time()
    assert pickle.loads(pickle.dumps(peer)).pid == peer.pid
    who = f"{peer.node[:8]}; {peer.program}, pid {peer.pid} on {HOST}, version {version}, started 2"
    assert any(who in line and line.endswith("Z) is alive") for line in caplog.messages)
    assert peer == Peer(NodeId(peer.node), peer.name, peer.endpoint, "alive", True)


@pytest.mark.parametrize("argv", [[], None, [Path("shop.py")]])
def test_node_starts_whatever_the_program_did_to_argv(argv, monkeypatch):
    monkeypatch.setattr(sys, "argv", argv)
    with SyncNode(), SyncNode() as node:
        assert node.met(1, timeout=WAIT_S)[0].program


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
def test_program_is_a_short_name(tmp_path, arguments, program):
    (tmp_path / "shop").mkdir()
    for name in ("shop/__main__.py", "shop/jobs.py", "\x1b[2J" + "x" * 99):
        (tmp_path / name).write_text(ASKS_ITSELF)
    printed = subprocess.check_output(
        [sys.executable, *arguments, "--token", "hunter2"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        text=True,
    )
    assert printed == f"{program}\n"


@async_test
async def test_converged_names_an_owner_with_too_many_members():
    async with nodes(2, config=Config(owner_members_max=2)) as [here, there]:
        clients = [there.client(f"c{n}") for n in range(3)]
        for client in clients[:2]:
            await client.join("room", wait="all", timeout=WAIT_S)
        await clients[2].join("room", wait=False)
        with pytest.raises(
            TimeoutError, match=r"not converged with n1 .* no more members of n1: .*max=2"
        ):
            await here.converged(timeout=0.3)
        with pytest.raises(TimeoutError, match=r"not converged with n0 .* of this node: .*max=2"):
            await there.converged(timeout=0.3)
        await clients[0].leave("room")
        await here.converged(timeout=WAIT_S)
        assert [member.id for member in here.members("room")] == ["c1", "c2"]


@pytest.mark.parametrize("how", ["synced", "join"])
@async_test
async def test_new_node_waits_for_the_peers_that_it_has_yet_to_discover(how):
    async def join(node, timeout):
        await node.client("ann").join(
            "room", wait="all" if how == "join" else None, timeout=timeout
        )
        await node.synced(timeout=timeout)

    async with nodes(2) as (seed, other):
        async with Node("tcp://127.0.0.1:*", seeds=[seed.endpoint], wait_for_peers=False) as new:
            await join(new, WAIT_S)
            assert seed.count("room") == other.count("room") == 1
        async with Node("tcp://127.0.0.1:*") as paused:
            async with (
                stalled(paused),
                Node("tcp://127.0.0.1:*", seeds=[paused.endpoint], wait_for_peers=False) as new,
            ):
                with pytest.raises(NotSeenError, match="has not answered") as caught:
                    await join(new, 0.1)
            assert [*caught.value.missing] == [paused.endpoint]
