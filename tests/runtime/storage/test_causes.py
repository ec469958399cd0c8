"""`StorageError` names the real cause of a file that cannot be used."""

import ctypes
import errno
import os
import platform
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from crdtpubsub import StorageError
from crdtpubsub._runtime.storage import causes, database
from crdtpubsub._runtime.storage.database import FILE_NAME
from tests.support import tools
from tests.support.nodes import WAIT_S, forked
from tests.support.storage import added, checked_channels, stored_scope
from tests.support.systems import needs_linux, needs_unix

pytestmark = needs_unix("POSIX permissions, limits and links")

SERVICE = 65534
JOURNAL = f"{FILE_NAME}-journal"


@pytest.fixture
def state():
    """A directory with a channel, which another user can reach, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        directory = Path(name, "state").resolve()
        stored_scope(directory).save([added(1, "chess")])
        yield directory


def error_in_child(directory, prepare=lambda: None):
    """Check the directory in a child process, after `prepare`. Return the text of the error."""

    def check():
        prepare()
        with pytest.raises(StorageError) as raised:
            checked_channels(directory)
        os.write(write, f"{raised.value.reason}; {raised.value.advice}".encode())

    read, write = os.pipe()
    pid = forked(check)
    os.close(write)
    with os.fdopen(read) as pipe:
        text = pipe.read()
    assert os.waitpid(pid, 0)[1] == 0, "no StorageError was raised"
    return text


def give_to_service(state):
    if os.geteuid() == 0:
        for path in [state, *state.iterdir()]:
            os.chown(path, SERVICE, SERVICE)


def become_service():
    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(SERVICE)
        os.setuid(SERVICE)


@pytest.mark.root
@pytest.mark.parametrize(
    ("name", "mode"),
    [(FILE_NAME, 0o600), (FILE_NAME, 0o644), (JOURNAL, 0o600), (".", 0o700), (".", 0o755)],
)
def test_path_of_another_owner(name, mode, state):
    give_to_service(state)
    path = state / name
    path.touch()
    os.chown(path, 0, 0)
    path.chmod(mode)
    text = error_in_child(state, become_service)
    assert text.startswith(f"{path} belongs to root with mode {mode:o}, and this process is user")
    assert (f"chown {SERVICE}" in text) == path.is_file()


def test_directory_that_cannot_be_created(state):
    give_to_service(state)
    state.chmod(0o500)
    assert error_in_child(state / "a" / "b", become_service).startswith(f"{state} has mode 500")


def directory_for_path_of(size_bytes, parent):
    missing = size_bytes - len(f"{parent}/{'d' * 200}/{'d' * 200}//{FILE_NAME}")
    return parent / ("d" * 200) / ("d" * 200) / ("d" * missing)


def test_long_path(state):
    assert checked_channels(directory_for_path_of(causes.PATH_BYTES_MAX, state)) == []
    text = error_in_child(directory_for_path_of(600, state))
    assert text == "its path has 600 bytes, and SQLite accepts 504; use a shorter path"
    assert error_in_child(state / ("d" * 300)).endswith("too long; use a shorter path")


@pytest.mark.parametrize("target", ["unmounted/state", "itself"])
@pytest.mark.parametrize("name", ["a", "a/b", f"a/b/{FILE_NAME}"])
def test_broken_link(name, target, state):
    link = state / name
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(link if target == "itself" else state / target)
    text = error_in_child(state / "a" / "b")
    assert text.startswith(f"{link} is a broken link to {link.readlink()};")


def test_directory_in_place_of_the_file(tmp_path):
    (tmp_path / FILE_NAME).mkdir()
    assert error_in_child(tmp_path).startswith("it is a directory, not a regular file;")


def fail_record_locks(code, fcntl_number):
    """Install a seccomp filter in this process that answers each `fcntl(F_SETLK)` with `code`."""
    load, jump_if_equal, answer = 0x20, 0x15, 0x06
    instructions = [
        (load, 0, 0, 0),  # the number of the call
        (jump_if_equal, 0, 3, fcntl_number),
        (load, 0, 0, 24),  # its second argument
        (jump_if_equal, 0, 1, 6),  # F_SETLK
        (answer, 0, 0, 0x0005_0000 | code),
        (answer, 0, 0, 0x7FFF_0000),  # allow
    ]
    packed = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *x) for x in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(packed))
    prctl = ctypes.CDLL(None).prctl
    assert prctl(38, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0  # PR_SET_NO_NEW_PRIVS
    assert prctl(22, ctypes.c_ulong(2), program) == 0  # PR_SET_SECCOMP


@needs_linux("seccomp")
@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def test_file_system_without_locks_is_named_without_the_long_wait(code, state, monkeypatch):
    fcntl_number = {"x86_64": 72, "aarch64": 25}.get(platform.machine())
    if fcntl_number is None:
        pytest.skip("the number of fcntl on this processor is not listed")
    monkeypatch.setattr(database, "LOCK_TEST_AFTER_S", 0.01)
    monkeypatch.setattr(database, "LOCKED_MAX_S", 10 * WAIT_S)
    text = error_in_child(state, lambda: fail_record_locks(code, fcntl_number))
    assert text.startswith(f"its file system cannot lock files ({os.strerror(code)});")
    assert [path.name for path in state.iterdir()] == [FILE_NAME]


@pytest.mark.slow
@pytest.mark.root
@needs_linux("mount namespaces")
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("cat /dev/zero > disk/filler", "No space left on device; free some space"),
        ("(cd disk; touch $(seq 20))", "No space left on device; free some space or inodes"),
        ("mount -o remount,bind,ro disk", "is on a read-only file system"),
    ],
    ids=["full", "no inodes", "read-only"],
)
def test_disk_that_cannot_be_written(command, expected, state):
    if reason := tools.missing("unshare", "mount"):
        pytest.skip(reason)
    program = (
        "from crdtpubsub._runtime.storage.stored_scope import Database, check_file; import pathlib;"
        "check_file(Database(pathlib.Path('disk')))"
    )
    script = f"""
        mkdir disk && mount -t tmpfs -o size=256k,nr_inodes=10 none disk && echo mounted || exit
        cp {FILE_NAME} disk
        {command} 2>/dev/null
        "$0" -c "$1"
    """
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, sys.executable, program],
        cwd=state,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.stdout != "mounted\n":
        pytest.skip("a small disk needs the right to mount")
    assert expected in done.stderr.splitlines()[-1]
