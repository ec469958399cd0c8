"""Podman with runc, in network, mount and PID namespaces of its own.

No container can reach the machine's network. All processes and mounts end with the namespaces,
even if pytest is killed.
"""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

CGROUPS = Path("/sys/fs/cgroup")
TIMEOUT_S = 600

SETTINGS = """
[containers]
default_ulimits = ["nofile={files}:{files}", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
pull_policy = "never"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""
STORAGE = """
[storage]
driver = "overlay"
graphroot = "/var/lib/storage"  # in memory: each stop of a container would sync a whole disk
runroot = "/run/storage"
"""
# Podman replaces a name server on loopback with a public one, so ours has another local address.
SET_UP = """
ip link set lo up
ip address add 192.0.2.53/32 dev lo
for path in /run /dev/shm /var/lib; do mount -t tmpfs -o mode=755 tmpfs $path; done
echo nameserver 192.0.2.53 >/run/resolver
resolver=$(realpath -m /etc/resolv.conf)
[ -e "$resolver" ] || install -D /dev/null "$resolver"  # a link into /run
mount --bind /run/resolver "$resolver"
echo ready
exec catatonit -- cat
"""


class Podman:
    def __init__(self, home, pid):
        self.home = home
        spaces = f"/proc/{pid}/ns"
        self._enter = ["nsenter", f"-n{spaces}/net", f"-m{spaces}/mnt"]
        self._enter.append(f"-p{spaces}/pid_for_children")
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "TMPDIR": str(home),
            "CONTAINERS_CONF": str(home / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(home / "storage.conf"),
        }

    def __call__(self, *arguments, stdin=""):
        """Run `podman`, and return its output."""
        return self.run("podman", *arguments, stdin=stdin).stdout.strip()

    def run(self, *command, stdin="", check=True, **variables):
        """Run any program in the namespaces."""
        ran = subprocess.run(
            [*self._enter, *command],
            env=self._environment | variables,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT_S,
        )
        if check:
            assert ran.returncode == 0, f"{command}:\n{ran.stdout}{ran.stderr}"
        return ran


@contextmanager
def private_podman(home: Path) -> Iterator[Podman]:
    """Skip the test unless a container starts. `--require-tools` accepts this skip."""
    if os.geteuid() != 0:
        pytest.skip("no container starts here: the test needs root")
    for tool in ("podman", "runc", "catatonit", "iptables", "ip", "unshare", "nsenter"):
        if shutil.which(tool) is None:
            pytest.skip(f"no container starts here: {tool} is missing")

    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)  # Podman's default may exceed it
    (home / "containers.conf").write_text(SETTINGS.format(files=files))
    (home / "storage.conf").write_text(STORAGE)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, home)
        stack.callback(remove_cgroups, keep=podman_cgroups())
        # The namespaces last until this process's stdin is closed.
        holder = stack.enter_context(
            subprocess.Popen(
                ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", SET_UP],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
        if (line := holder.stdout.readline().strip()) != "ready":
            pytest.skip(f"no container starts here: {line}")
        podman = Podman(home, holder.pid)
        skip_unless_container_starts(podman)
        yield podman


def skip_unless_container_starts(podman):
    """Try a container with one static program, so that no fault of a recipe causes a skip."""
    root = podman.home / "probe"
    root.mkdir()
    shutil.copy(shutil.which("catatonit"), root)
    ran = podman.run("podman", "run", "--rm", "--rootfs", root, "/catatonit", "-V", check=False)
    if ran.returncode:
        pytest.skip(f"no container starts here: {ran.stderr.strip()}")


def podman_cgroups():
    parents = [*CGROUPS.glob("libpod_parent"), *CGROUPS.glob("*/libpod_parent")]  # v2 and v1
    return {Path(path).resolve() for parent in parents for path, _, _ in os.walk(parent)}


def remove_cgroups(keep):
    for path in sorted(podman_cgroups() - keep, reverse=True):  # children first
        with suppress(OSError):  # another Podman uses it
            path.rmdir()
