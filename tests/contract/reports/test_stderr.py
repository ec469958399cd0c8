"""Without a logging configuration, a healthy cluster is silent and a broken one is not."""

import os
import subprocess
import time
from contextlib import ExitStack

import pytest

from tests.conftest import NIGHTLY
from tests.support.forking import python
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port
from tests.support.releases import ROOT

pytestmark = [pytest.mark.net, pytest.mark.timeout(300)]

SERVICE = "-m", "tests.contract.reports.service"
LONGEST_PATIENCE_S = 60
"""A node warns of a seed that has never answered after this time at the latest."""

SCRIPT = """
from crdtpubsub import SyncNode
with SyncNode.from_env() as node:
    node.publish("news", 1)
    node.publish("jobs", 1)
"""


@pytest.fixture
def stderr(tmp_path):
    return tmp_path / "stderr"


@pytest.fixture
def start(stderr):
    """Return a function that starts Python. Its keywords are `CRDTPUBSUB_*` variables."""

    def run(*arguments, **settings):
        variables = {f"CRDTPUBSUB_{name.upper()}": text for name, text in settings.items() if text}
        process = subprocess.Popen(
            [*python(), *arguments], cwd=ROOT, env=os.environ | variables, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file,
        )  # fmt: skip
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with stderr.open("a") as file, ExitStack() as stack:
        yield run


def started(*services):
    assert [service.stdout.readline() for service in services] == ["started\n"] * len(services)


def meshed(services):
    for service in services:
        print(len(services) - 1, file=service.stdin, flush=True)
    assert all(service.stdout.readline() for service in services)


def stop(*services):
    for service in services:
        service.stdin.close()
    assert [service.wait(6 * WAIT_S) for service in services] == [0] * len(services)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "ending"),
    [
        ("local", "close"),
        ("one seed", "drain"),
        pytest.param("one seed", "close", marks=pytest.mark.nightly),
        pytest.param("all seeds", "close", marks=pytest.mark.nightly),
        pytest.param("port range", "drain", marks=pytest.mark.nightly),
    ],
)
def test_healthy_cluster_is_silent(layout, ending, start, stderr):
    """All share a name, and the one seed starts last."""
    size = 4 if NIGHTLY else 3
    first = free_port(size + 1)
    binds = [f"tcp://127.0.0.1:{first + n}" for n in range(size)]
    seeds = {"all seeds": ",".join(binds), "local": ""}.get(layout, f"tcp://localhost:{first}")
    if layout in ("local", "port range"):
        binds = [seeds and f"{binds[0]}-{first + size}"] * size

    def serve(n):
        command = *SERVICE, ending, layout
        return start(*command, name="web", bind=binds[n], seeds=seeds)

    services = [serve(n) for n in range(1, size)]
    if layout == "one seed":
        started(*services)
    services.insert(0, serve(0))
    started(*services[: 1 if layout == "one seed" else size])
    meshed(services)
    scripts = [start("-c", SCRIPT, seeds=seeds) for _ in range(3)]
    stop(*scripts)
    for n in range(size):
        stop(services[n])
        services[n] = serve(n)
        started(services[n])
        meshed(services)
    if NIGHTLY and layout == "one seed" and ending == "close":
        time.sleep(LONGEST_PATIENCE_S + 5)  # what the restarts left behind has time to show
    stop(*services)
    assert stderr.read_text() == ""


SLOW_WORKER = """
from crdtpubsub import SyncNode
with SyncNode(name="w\u202e") as node, node.subscribe("jobs", id="ann\u2028", max_pending=20):
    for job in range(50):
        node.publish("jobs", job)
"""


def test_script_reports_its_losses_in_one_escaped_line(start, stderr):
    stop(start("-c", SLOW_WORKER))
    [line] = stderr.read_text().splitlines()
    assert line.startswith(r"crdtpubsub: w\u202e: client 'ann\u2028' of channel 'jobs' lost 30 ")
    assert "overflow='wait'" in line
