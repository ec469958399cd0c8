"""Local discovery in containers: with a shared volume, and with an unusable /tmp.

A container here is a process with its own mounts, network, host name and process ids.
"""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from crdtpubsub import ConfigError, SyncNode
from tests.cli.helpers import run
from tests.project.pages import compose_recipe
from tests.support import tools
from tests.support.nodes import WAIT_S
from tests.support.releases import ROOT
from tests.support.systems import short_directory

pytestmark = pytest.mark.net

UID = 1_000_650_000  # as OpenShift assigns it: without a home or an entry in /etc/passwd
UNSHARE = ("unshare", "--mount", "--net", "--uts", "--pid", "--kill-child", "--mount-proc")

PROGRAM = f"""
import ctypes, json, os, sqlite3, subprocess, sys
from crdtpubsub import ConfigError, SyncNode

a = SyncNode("ipc://@imports", insecure=True, state_dir=None)
with a, SyncNode("ipc://@too", seeds=["ipc://@imports"], insecure=True, state_dir=None) as b:
    b.met(timeout=60)  # the mounts and the other user may hide the modules
subprocess.run(["sh", "-ec", sys.argv[1]], check=True)
os.setuid({UID})
ctypes.CDLL(None).prctl(1, 9)  # restore what `--kill-child` has set: SIGKILL when the parent ends
try:
    with SyncNode.from_env() as node:
        client = node.client(sys.argv[2])
        client.join("room")
        print(json.dumps(node.endpoint), flush=True)
        for line in sys.stdin:
            print(json.dumps(eval(line)), flush=True)
except ConfigError as error:
    print(json.dumps(str(error)))
"""


class Container:
    """A process with a node, which evaluates expressions."""

    def __init__(self, process):
        self.process = process
        self.first_line = json.loads(process.stdout.readline())

    def ask(self, expression):
        print(expression, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def waits_for_members(self, *ids):
        wanted = f"sorted(m.id for m in node.members('room')) == {sorted(ids)}"
        assert self.ask(f"any({wanted} for _ in node.watch('room'))")


@pytest.fixture
def start():
    if why_not := tools.missing("unshare"):
        pytest.skip(why_not)
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("this machine forbids namespaces")
    with ExitStack() as stack:

        def start(name, mounts, **variables):
            process = subprocess.Popen(
                [*UNSHARE, sys.executable, "-c", PROGRAM, f"{mounts}; hostname {name}", name],
                cwd=ROOT, env={"PATH": os.environ["PATH"], **variables}, text=True,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            )  # fmt: skip
            stack.enter_context(process)
            stack.callback(process.kill)
            return Container(process)

        yield start


def directory(path, mode):
    path.mkdir()
    path.chmod(mode)
    return path


def tmpfs(path, options):
    return f"mount -t tmpfs -o {options} tmpfs {path}"


@pytest.mark.root
@pytest.mark.slow
def test_containers_that_share_a_volume_need_no_other_setting(start, tmp_path):
    """The volume and the variables are those of the manual's first Compose recipe."""
    recipe = pytest.importorskip("yaml").safe_load(compose_recipe())
    service = recipe["services"]["web"]
    assert recipe["services"]["worker"] | {"image": service["image"]} == service
    name, target = service["volumes"][0].split(":")
    mode = recipe["volumes"][name]["driver_opts"]["o"].removeprefix("mode=")
    volume, variables = directory(tmp_path / "volume", int(mode, 8)), service["environment"]
    mounts = f"""{tmpfs("/run", "mode=755")}; mkdir {target}; mount --bind {volume} {target}
        {tmpfs("/tmp", "mode=1777")}; {tmpfs("/dev/shm", "mode=1777")}
        {tmpfs("/var/lib", "mode=1777")}"""
    web, worker, killed = (start(x, mounts, **variables) for x in ("web", "worker", "killed"))
    for container in (web, worker, killed):
        container.waits_for_members("web", "worker", "killed")
    peers = web.ask(f"sorted((p.host, p.pid) for p in node.met(2, timeout={WAIT_S}))")
    assert (web.ask("os.getpid()"), peers) == (1, [["killed", 1], ["worker", 1]])

    killed.process.kill()
    for container in (web, worker):
        container.waits_for_members("web", "worker")
    restarted = start("killed", mounts, **variables)
    for container in (web, worker, restarted):
        container.waits_for_members("web", "worker", "killed")
    assert restarted.ask(f"node.publish('room', 'hello', confirm={WAIT_S}).members") == 3
    assert worker.ask(f"client.get(timeout={WAIT_S}).data") == "hello"
    assert len([*volume.glob("*/*/*.sock")]) == 3, "the socket of the killed one is removed"


@pytest.mark.parametrize("command", ["peers", "doctor", "members room", "pub room hello"])
def test_command_leaves_nothing_in_a_shared_volume(command):
    """Run as root, it would otherwise lock the service's user out."""
    with short_directory() as volume:
        run(volume, *command.split(), "--timeout=0.1", CRDTPUBSUB_RUNTIME_DIR=volume)
        assert [*Path(volume).iterdir()] == []


@pytest.mark.root
def test_volume_that_another_user_has_taken_names_the_remedy(monkeypatch):
    with short_directory() as volume:
        monkeypatch.setenv("CRDTPUBSUB_RUNTIME_DIR", volume)
        with SyncNode():
            os.chown(Path(volume, "crdtpubsub"), 10001, 10001)
            with pytest.raises(ConfigError, match="Run this process as user 10001; or, if no node"):
                SyncNode().start()


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize(
    "tmp",
    [
        pytest.param("mode=2777", id="emptyDir with fsGroup"),
        pytest.param("mode=1777,ro", id="read-only", marks=pytest.mark.nightly),
        pytest.param("mode=0755", id="only for root", marks=pytest.mark.nightly),
    ],
)
def test_nodes_meet_in_shared_memory_if_tmp_is_unusable(start, tmp_path, tmp):
    shm = directory(tmp_path / "shm", 0o1777)
    mounts = f"mount --bind {shm} /dev/shm; {tmpfs('/tmp', tmp)}"
    one, two = start("one", mounts), start("two", mounts)
    assert one.first_line.startswith(f"ipc:///dev/shm/crdtpubsub-{UID}/")
    two.waits_for_members("one", "two")
    assert (shm / f"crdtpubsub-{UID}").stat().st_mode & 0o777 == 0o700
    assert one.ask("os.listdir('/tmp')") == []


@pytest.mark.root
def test_no_unsafe_directory_is_used(start):
    mounts = f"{tmpfs('/tmp', 'mode=0777')}; {tmpfs('/dev/shm', 'mode=0777')}"
    assert "/tmp, which cannot be used: other users may rename" in start("a", mounts).first_line
