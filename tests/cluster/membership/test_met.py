"""`Node.met` tells a script when it can publish, and which nodes are unreachable."""

import subprocess
from collections.abc import Iterator

import pytest

from crdtpubsub import ConfigError, SyncNode
from tests.support.forking import python
from tests.support.processes.cluster import ROOT, WAIT_S, suspend

pytestmark = pytest.mark.net

SUBSCRIBER = """
import sys
from crdtpubsub import Config, SyncNode
patient = Config(suspicion_mult=60)  # a stopped peer stays listed while a command starts
with SyncNode("tcp://127.0.0.1:*", name=sys.argv[1], seeds=sys.argv[2:], config=patient) as node:
    node.client().join("room")
    print(node.endpoint, flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def subscribers() -> Iterator[dict[str, tuple[str, subprocess.Popen[str]]]]:
    """Three processes by name, with their endpoints."""
    running: dict[str, tuple[str, subprocess.Popen[str]]] = {}
    for name in ("ann", "bob", "cat"):
        seeds = [endpoint for endpoint, _ in running.values()]
        process = subprocess.Popen(
            [*python(), "-c", SUBSCRIBER, name, *seeds],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert process.stdout is not None
        running[name] = process.stdout.readline().strip(), process
    with SyncNode(seeds=[running["ann"][0]], wait_for_peers=False) as node:
        node.wait_for("room", 3, timeout=WAIT_S)
    yield running
    for _, process in running.values():
        with process:
            process.kill()


def test_met_returns_when_every_seed_has_refused() -> None:
    with SyncNode("tcp://127.0.0.1:*") as gone:
        seed = gone.endpoint
    with SyncNode(seeds=[seed], wait_for_peers=False) as node:
        assert node.met(0, timeout=WAIT_S) == ()
        with pytest.raises(TimeoutError):
            node.met(timeout=0.05)
        with pytest.raises(ConfigError):
            node.met(-1)


@pytest.mark.slow
def test_met_discovers_all_peers_through_one_seed(
    subscribers: dict[str, tuple[str, subprocess.Popen[str]]],
) -> None:
    for _ in range(5):
        with SyncNode(seeds=[subscribers["bob"][0]], wait_for_peers=False) as node:
            assert {peer.name for peer in node.met(timeout=WAIT_S)} == {"ann", "bob", "cat"}
            assert node.publish("room", "hello", confirm=WAIT_S).members == 3


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("command", "code", "result"),
    [("pub room hello", 1, "delivered to 2 clients"), ("members room", 0, "bob")],
)
def test_met_timeout_names_a_hung_process(
    command: str,
    code: int,
    result: str,
    subscribers: dict[str, tuple[str, subprocess.Popen[str]]],
) -> None:
    suspend(subscribers["cat"][1].pid)
    seed = subscribers["ann"][0]
    ran = subprocess.run(
        [*python(), "-m", "crdtpubsub.cli", *command.split(), "--seed", seed],
        cwd=ROOT,
        check=False,
        capture_output=True,
        text=True,
    )
    assert ran.returncode == code
    assert result in ran.stdout
    # By its endpoint: the command may end before gossip has brought the name.
    assert f"at {subscribers['cat'][0]} does not answer" in ran.stderr
