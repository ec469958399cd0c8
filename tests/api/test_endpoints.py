"""Nodes connect by shorthand endpoints, and warn of one that other hosts cannot reach."""

import logging
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import Node
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.systems import needs_linux

ROOT: Final = Path(__file__).resolve().parents[2]


@pytest.mark.net
@async_test
async def test_nodes_connect_by_shorthand_endpoints() -> None:
    async with Node("127.0.0.1:*", name="there") as there:
        port = there.endpoint.rpartition(":")[2]
        async with Node(seeds=[f"LOCALHOST:{port}/"]) as node:
            await until(lambda: [p.name for p in node.peers() if p.linked] == ["there"])


# ---------------------------------------------------------------- a name that resolves to this host


NAMED: Final = """
import logging
from crdtpubsub import SyncNode
logging.basicConfig(format="%(message)s")
with SyncNode("tcp://fleet1:7400", secret="not a secret, but long enough") as node:
    print(node.endpoint)
"""


@pytest.mark.net
@needs_linux("mount namespaces")
def test_node_at_the_name_of_its_host_on_debian_warns(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        print("skipped: an /etc/hosts of one's own needs root and unshare")
        pytest.skip("an /etc/hosts of one's own needs root and unshare")
    hosts = tmp_path_factory.mktemp("etc") / "hosts"
    hosts.write_text("127.0.0.1 localhost\n127.0.1.1 fleet1\n")
    mounted = 'ip link set lo up && mount --bind "$1" /etc/hosts && shift && exec "$@"'
    ran = subprocess.run(
        ["unshare", "-m", "-n", "sh", "-c", mounted, "sh", str(hosts), sys.executable, "-c", NAMED],
        check=False, env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    if any(f"{command}:" in ran.stderr for command in ("mount", "unshare", "ip")):
        print(f"skipped: {ran.stderr}")
        pytest.skip(f"no mount of one's own here: {ran.stderr}")
    assert ran.stdout == "tcp://127.0.1.1:7400\n"
    assert "tcp://fleet1:7400 resolves to tcp://127.0.1.1:7400" in ran.stderr


@pytest.mark.net
@needs_linux("the interface lo")
def test_interface_that_is_the_loopback_warns_too(caplog: pytest.LogCaptureFixture) -> None:
    @async_test
    async def listen() -> None:
        async with Node("tcp://lo:*", insecure=True) as node:
            await until(lambda: f"resolves to {node.endpoint}" in caplog.text)

    with caplog.at_level(logging.WARNING, "crdtpubsub"):
        listen()
