"""What only Windows does. On Linux, `test_wine.py` runs these tests."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

if sys.platform != "win32":
    pytest.skip("these tests are for Windows", allow_module_level=True)

import msvcrt

from crdtpubsub import ConfigError, Node, SyncNode
from crdtpubsub._api.secret_reader import FILE_BYTES_MAX
from crdtpubsub._transport.discovery.local import RUNTIME_DIR
from crdtpubsub._transport.discovery.seeds import rendezvous
from crdtpubsub._transport.user_key import UserKey
from crdtpubsub._util import system
from crdtpubsub._util.system import win32
from tests.cli.helpers import run
from tests.support.nodes import WAIT_S, wait_until
from tests.support.workers import worker
from tests.util.system.open_acl import make_open

pytestmark = pytest.mark.net

STRANGER: Final = """
import os, sys
from crdtpubsub import SyncNode

os.environ["CRDTPUBSUB_RUNTIME_DIR"] = sys.argv[1]  # another user cannot read our directory
with SyncNode(seeds=[sys.argv[2]], secret=sys.argv[3] or None) as node:
    with node.subscribe("room", id="stranger"):
        print("ready", flush=True)
        sys.stdin.read()
"""
MEMBER: Final = """
import sys
from crdtpubsub import SyncNode

with SyncNode() as node, node.subscribe("room"):
    print("ready", flush=True)
    sys.stdin.read()
"""
FAILING_COMMAND: Final = """
import ctypes, sys
from crdtpubsub.cli import __main__ as cli

def run(argv):
    raise ctypes.WinError(1450)  # no system resources

cli._run = run
sys.exit(cli.main())
"""


def entries() -> list[Path]:
    return list(rendezvous("default").base.glob("*/*.port"))


@pytest.mark.parametrize("secret", ["", "0" * 64], ids=["no secret", "another key"])
def test_process_without_the_key_cannot_join(secret: str, tmp_path: Path) -> None:
    script = tmp_path / "stranger.py"
    with SyncNode() as node:
        with worker(script, STRANGER, str(tmp_path), node.endpoint, secret):

            def rejected() -> int:
                counters = node.stats().counters
                kinds = ("transport_strangers_refused", "transport_strangers_broke_off")
                return sum(counters[kind] for kind in kinds)

            wait_until(lambda: rejected() >= 4)
            assert (node.peers(), node.count("room")) == ((), 0)
        with worker(script, STRANGER, os.environ[system.RUNTIME_VARIABLE], node.endpoint, ""):
            node.wait_for("room", timeout=WAIT_S)


def test_doctor_joins_a_node_by_its_endpoint_with_the_key() -> None:
    with SyncNode() as node:
        done = run(os.environ[system.RUNTIME_VARIABLE], "doctor", node.endpoint, "--timeout", "20")
    assert done.returncode == 0, done.stdout


def test_key_that_others_can_read_is_rejected() -> None:
    local = rendezvous("default")
    local.prepare()
    make_open(local.base / "key")
    with pytest.raises(ConfigError, match=r"key, which cannot be used: other users have access"):
        SyncNode().start()
    assert (local.base / "key").read_bytes() == b""


@pytest.mark.parametrize(
    ("rights", "why"),
    [
        ("O:{me}D:P(A;OICI;FA;;;{me})(A;OICI;FA;;;SY)", None),
        ("O:BAD:AI(D;;FA;;;WD)(A;OICIID;FA;;;BA)(A;OICIIO;GA;;;CO)(A;;FA;;;OW)", None),
        ("O:S-1-5-21-1-2-3-1002D:P(A;;FA;;;{me})", "belongs to another user"),
        ("O:{me}D:(A;;FA;;;{me})(A;OICIID;0x1200a9;;;BU)", r"have access \(BU\)"),
        ("O:{me}D:(A;;FA;;;{me})(XA;;FR;;;AU;(Member_of SID(BA)))", "have access"),
        ("O:{me}D:NO_ACCESS_CONTROL", "have access"),
        ("O:{me}", "have access"),
        ("", "belongs to another user"),
    ],
)
def test_only_rights_of_this_user_and_of_administrators_are_private(
    rights: str, why: str | None
) -> None:
    rights = rights.format(me=win32.user_sid())
    if why is None:
        win32.check_private(rights)
    else:
        with pytest.raises(OSError, match=why):
            win32.check_private(rights)


def test_errors_of_private_files_are_os_errors(tmp_path):
    for create in (system.open_private, system.make_private_directory):
        with pytest.raises(FileNotFoundError):
            create(tmp_path / "missing" / "name")


def test_private_file_is_not_inherited_and_a_rejected_one_is_closed(tmp_path):
    with os.fdopen(system.open_private(tmp_path / "größe 東京"), "r+b") as file:
        assert not os.get_inheritable(file.fileno())
    make_open(tmp_path / "open")
    with pytest.raises(OSError, match="other users have access") as _keeps_the_frames:
        system.open_private(tmp_path / "open")
    (tmp_path / "open").unlink()  # Windows cannot delete an open file


def test_import_does_not_load_pywin32():
    program = "import sys, crdtpubsub; assert 'pywintypes' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], timeout=60, check=True)


def test_key_cannot_be_deleted_while_a_node_uses_it() -> None:
    key = rendezvous("default").base / "key"
    with SyncNode(), pytest.raises(PermissionError):
        key.unlink()
    key.unlink()
    assert entries() == []


def test_key_can_be_read_while_a_starting_node_locks_it() -> None:
    """Windows refuses to read locked bytes. Wine only refuses to lock them again."""
    local = rendezvous("default")
    key = UserKey().read().encode()
    with (local.base / "key").open("r+b") as held, (local.base / "key").open("rb") as file:
        system.lock_file(held.fileno())
        msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 2 * FILE_BYTES_MAX)
        assert file.read(FILE_BYTES_MAX + 1) == key
        with pytest.raises(OSError):  # noqa: PT011
            system.lock_file(file.fileno())


def test_only_the_user_key_needs_a_profile_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOCALAPPDATA", "USERPROFILE", "HOMEPATH"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(RuntimeError):
        Path.home()
    with (
        SyncNode("tcp://127.0.0.1:*", insecure=True) as a,
        SyncNode(seeds=[a.endpoint], insecure=True) as b,
    ):
        b.met(timeout=WAIT_S)
        assert [peer.endpoint for peer in b.peers()] == [a.endpoint]
    with pytest.raises(ConfigError, match=r"cannot be used.*set CRDTPUBSUB_SECRET"):
        SyncNode().start()


def test_broken_pipe_is_distinguished_from_other_errors_with_its_number() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb", 0) as pipe, pytest.raises(OSError) as broken:  # noqa: PT011
        pipe.write(b"!")
    assert system.is_broken_pipe(broken.value)
    assert not system.is_broken_pipe(OSError(errno.EINVAL, "Invalid argument", "bad?name"))


def test_command_reports_an_error_of_windows_that_python_calls_einval() -> None:
    assert OSError(None, "", None, 1450).errno == errno.EINVAL
    ran = subprocess.run(
        [sys.executable, "-c", FAILING_COMMAND], capture_output=True, timeout=60, check=False
    )
    assert b"OSError: [WinError 1450]" in ran.stderr


def test_killed_node_is_noticed_and_its_entry_removed(tmp_path: Path) -> None:
    with SyncNode() as node:
        with worker(tmp_path / "member.py", MEMBER):
            node.wait_for("room", timeout=WAIT_S)
            assert len(entries()) == 2
        wait_until(lambda: node.stats().counters["transport_refused"] and not node.count("room"))
        wait_until(lambda: rendezvous("default").others() == (node.endpoint,))
        assert len(entries()) == 1


def test_nodes_of_another_runtime_directory_are_not_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SyncNode():
        monkeypatch.setenv(RUNTIME_DIR, str(tmp_path))
        with SyncNode(name="a") as a, SyncNode() as b:
            b.met(timeout=WAIT_S)
            assert [peer.endpoint for peer in b.peers()] == [a.endpoint]


@pytest.mark.parametrize("argument", ["bind", "advertise", "seeds"])
@pytest.mark.parametrize(
    ("text", "why"),
    [
        (r"ipc://C:\run\node.sock", "Windows has no ipc://; use a port"),
        ("IPC://node.sock", "Windows has no ipc://; use a port"),
        (r"C:\run\node.sock", "it is the path of a file"),
        (r"\\.\pipe\node", "it is the path of a file"),
    ],
)
def test_paths_are_rejected_and_not_suggested(argument: str, text: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why) as raised:
        Node(**{argument: [text] if argument == "seeds" else text})
    assert "ipc://path" not in str(raised.value)


def test_clock_has_steps_far_below_those_of_the_timer_interrupt() -> None:
    def step_s() -> float:
        began = system.monotonic()
        while (now := system.monotonic()) == began:
            pass
        return now - began

    assert min(step_s() for _ in range(20)) < 0.0001
