"""Namespaces and cgroups in which the platforms run, so that they leave the machine as it was.

There is no route out. The machine's root file system and the kernel's settings are read-only. All
processes and mounts end with the namespaces, even if pytest is killed.
"""

import os
import shutil
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.nodes import wait_until

CGROUPS = Path("/sys/fs/cgroup")
TIMEOUT_S = 600

SET_UP = """
hostname sandbox
ip link set lo up
mount --make-rprivate /
mount --bind "$HOME" "$HOME"
for path in /run /dev/shm /var/cache /var/lib /var/log /sys/fs/cgroup; do
  mount -t tmpfs -o mode=755 tmpfs $path
done
for options in $HIERARCHIES; do
  path=/sys/fs/cgroup/${options#none,name=}
  mkdir $path
  mount -t cgroup -o $options cgroup $path
done

# Docker and Podman replace a name server on loopback with a public one, so ours is elsewhere.
ip address add 192.0.2.53/32 dev lo
echo nameserver 192.0.2.53 >/run/resolver
resolver=$(realpath -m /etc/resolv.conf)
[ -e "$resolver" ] || install -D /dev/null "$resolver"  # a link into /run
mount --bind /run/resolver "$resolver"

mount --bind /proc/sys/net /proc/sys/net  # only these settings belong to a namespace
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \\
  kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
  copy=$(mktemp -p /run)  # the kubelet does not start unless it can write these
  if cat /proc/sys/$name >$copy 2>/dev/null; then mount --bind $copy /proc/sys/$name; fi
done
echo 1 >/proc/sys/net/ipv4/ip_forward

mount -o remount,bind,ro /
mount --make-rshared /
echo ready
exec catatonit -- cat
"""


def skip(reason):
    pytest.skip(f"no container starts here: {reason}")


class Sandbox:
    def __init__(self, home, variables, enter, pid, stack):
        self.home = home
        self.variables = variables
        self._enter = enter
        self._pid = pid
        self._stack = stack

    def __call__(self, *command, **options):
        """Run a program, and return its output."""
        return self.run(*command, **options).stdout.strip()

    def run(self, *command, stdin="", check=True, cwd=None):
        ran = subprocess.run(
            self._inside(command, cwd),
            env=self.variables,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT_S,
        )
        assert not (check and ran.returncode), f"{command}:\n{ran.stdout}{ran.stderr}"
        return ran

    def succeeds(self, *command):
        return self.run(*command, check=False).returncode == 0

    def shell(self, script, cwd=None):
        return self("bash", "-ec", script, cwd=cwd)

    def start(self, *command, stack=None):
        """Run a daemon until `stack` or the sandbox ends. Return the path of its log."""
        log = self.home / f"{command[0]}.log"
        # The shell ends the daemon when its input is closed. A signal would end only `nsenter`.
        script = '"$@" </dev/null & read -r _; kill $!; wait'
        with log.open("a") as output:
            daemon = subprocess.Popen(
                self._inside(["sh", "-c", script, "sh", *command], None),
                env=self.variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            )
        (stack or self._stack).enter_context(daemon)
        return log

    def path(self, path):
        """Return where this process finds a file of the sandbox."""
        return Path(f"/proc/{self._pid}/root{path}")

    def _inside(self, command, cwd):
        return [*self._enter, "env", "-C", cwd or self.home, *command]


@contextmanager
def sandbox(home, path):
    """Yield a sandbox that can write to the directory `home`, and finds programs in `path`."""
    hierarchies = own_cgroups()
    variables = {"PATH": path, "HOME": str(home), "TMPDIR": str(home)}
    with ExitStack() as daemons, ExitStack() as stack:
        groups = [daemons.enter_context(cgroup_below(own)) for own in hierarchies.values()]
        moves = "".join(f"echo $$ >{group}/cgroup.procs; " for group in groups)
        in_cgroups = ["sh", "-ec", f'{moves}exec "$@"', "sh"]
        spaces = ["--cgroup", "--ipc", "--mount", "--net", "--uts"]
        unshare = ["unshare", *spaces, "--pid", "--kill-child", "--mount-proc"]
        # The namespaces last until this process's input is closed.
        holder = stack.enter_context(
            subprocess.Popen(
                [*in_cgroups, *unshare, "sh", "-ec", SET_UP],
                env=variables | {"HIERARCHIES": " ".join(hierarchies)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
        if (line := holder.stdout.readline().strip()) != "ready":
            skip(line)
        pids = f"--pid=/proc/{holder.pid}/ns/pid_for_children"
        enter = [*in_cgroups, "nsenter", f"--target={holder.pid}", *spaces, pids]
        yield Sandbox(home, variables, enter, holder.pid, daemons)


def skip_unless_possible():
    for tool in ("apt-get", "dpkg", "ip", "iptables", "nsenter", "openssl", "unshare"):
        if shutil.which(tool) is None:
            skip(f"{tool} is missing")
    if not any("memory" in options for options in own_cgroups()):
        skip("the test needs cgroup v1")


def own_cgroups():
    """Return the directory of this process in each cgroup hierarchy, by its mount options.

    The options of cgroup v2 are empty. The sandbox does not mount it, but systemd does.
    """
    found = {}
    for line in Path("/proc/self/cgroup").read_text("utf-8").splitlines():
        _, controllers, path = line.split(":", 2)
        directory = CGROUPS / (controllers.removeprefix("name=") or "unified") / path.lstrip("/")
        if directory.is_dir():
            found[controllers.replace("name=", "none,name=")] = directory
    return found


@contextmanager
def cgroup_below(parent):
    group = parent / f"crdtpubsub-test-{os.getpid()}"
    try:
        group.mkdir()
    except OSError as error:
        skip(error)

    def remove():
        for path, _, _ in os.walk(group, topdown=False):
            with suppress(OSError):  # its last process is still ending
                Path(path).rmdir()
        return not group.exists()

    try:
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (parent / name).exists():
                (group / name).write_text((parent / name).read_text("ascii"))
        yield group
    finally:
        wait_until(remove)
