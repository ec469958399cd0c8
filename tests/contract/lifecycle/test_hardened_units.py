"""Local clusters work under the restrictions of a hardened systemd unit or container."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.contract.lifecycle import hardened_program
from tests.support import tools
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("seccomp and mount namespaces")]

IPC_GROUP = """
    ipc memfd_create mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedreceive_time64
    mq_timedsend mq_timedsend_time64 mq_unlink msgctl msgget msgrcv msgsnd pipe pipe2
    process_madvise process_vm_readv process_vm_writev semctl semget semop semtimedop
    semtimedop_time64 shmat shmctl shmdt shmget
"""
"""The output of `systemd-analyze syscall-filter @ipc`, in systemd 252."""

EMPTY_SHM = "mount -t tmpfs none /dev/shm"
UNUSABLE_SHM = {
    "missing": "mount -t tmpfs none /dev; touch /dev/null",
    "read-only": "mount -t tmpfs -o ro none /dev/shm",
    # A deleted file keeps its space while it is open.
    "full": """mount -t tmpfs -o size=64k none /dev/shm
        exec 3>/dev/shm/filler; rm /dev/shm/filler; head -c 64k /dev/zero >&3""",
    "out of inodes": "mount -t tmpfs -o nr_inodes=2 none /dev/shm",
}


def pipe_writes(arguments, mounts=None):
    """Run the two nodes, check that they log and leave nothing, and return their pipe writes."""
    command = [sys.executable, hardened_program.__file__, *arguments.split()]
    if mounts is not None:
        if why_not := tools.missing("unshare"):
            pytest.skip(why_not)
        in_namespace = ["unshare", "--mount", "sh", "-ec"]
        if subprocess.run([*in_namespace, EMPTY_SHM], check=False).returncode:
            pytest.skip("namespaces need root")
        script = f'{mounts}; "$@"; if [ -d /dev/shm ]; then ls -A /dev/shm >&2; fi'
        command = [*in_namespace, script, "sh", *command]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode == hardened_program.NO_SECCOMP:
        pytest.skip("this system lacks seccomp, or a libseccomp that knows these calls")
    assert (done.returncode, done.stderr) == (0, "")
    runtime_directory = Path(os.environ["XDG_RUNTIME_DIR"])
    assert [path for path in runtime_directory.rglob("*") if not path.is_dir()] == []
    return [int(count) for count in done.stdout.split()]


def test_nodes_use_pipes_under_a_filter_that_kills():
    assert min(pipe_writes(f"pipes kill {IPC_GROUP}")) > 0


@pytest.mark.parametrize(
    ("calls", "mounts"),
    [("mknod mknodat", None), pytest.param("fallocate", EMPTY_SHM, marks=pytest.mark.root)],
)
def test_links_serve_if_a_call_of_the_pipes_fails(calls, mounts):
    assert pipe_writes(f"links EPERM {calls}", mounts) == [0, 0]


@pytest.mark.root
def test_pipes_leave_no_file_in_dev_shm():
    assert min(pipe_writes("pipes kill", EMPTY_SHM)) > 0


@pytest.mark.root
@pytest.mark.parametrize("mounts", UNUSABLE_SHM.values(), ids=UNUSABLE_SHM)
def test_links_serve_without_a_usable_dev_shm(mounts):
    assert pipe_writes("links kill", mounts) == [0, 0]
