"""The user key keeps other users from the nodes that have no secret."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest

from crdtpubsub import ConfigError, SyncNode
from crdtpubsub._transport import user_key
from crdtpubsub._transport.discovery.local import RUNTIME_DIR
from crdtpubsub._transport.user_key import UserKey
from crdtpubsub._util import system
from tests.support.nodes import WAIT_S, wait_until
from tests.support.systems import WINDOWS, needs_linux, needs_unix

STATE_VARIABLE = "LOCALAPPDATA" if WINDOWS else "XDG_STATE_HOME"
LOOPBACK = "tcp://127.0.0.1:*"
ABSTRACT = pytest.param("ipc://@{unique}", marks=needs_linux("abstract sockets"))
SOCKET_FILE = pytest.param("ipc://{directory}/{unique}", marks=needs_unix("ipc://"))


@pytest.fixture(autouse=True)
def _no_key_yet(_world_of_its_own, tmp_path, monkeypatch):
    monkeypatch.setenv(STATE_VARIABLE, str(tmp_path))


def key():
    return UserKey().read()


def endpoint(form):
    directory = os.environ[system.RUNTIME_VARIABLE]
    return form and form.format(directory=directory, unique=os.urandom(6).hex())


def assert_messages_pass(a, b):
    for sender, receiver in ((a, b), (b, a)):
        with receiver.subscribe(receiver.id) as messages:
            sender.wait_for(receiver.id, timeout=WAIT_S)
            sender.publish(receiver.id, "hello")
            assert messages.get(timeout=WAIT_S).data == "hello"


def failed_handshakes(node):
    return node.stats().counters["transport_handshakes_failed"]


@pytest.mark.net
@pytest.mark.parametrize("first", [None, LOOPBACK, ABSTRACT, SOCKET_FILE])
@pytest.mark.parametrize("second", [None, ABSTRACT, SOCKET_FILE])
def test_nodes_of_one_user_connect(first, second):
    with SyncNode(endpoint(first)) as a, SyncNode(endpoint(second), seeds=[a.endpoint]) as b:
        assert_messages_pass(a, b)


@pytest.mark.net
@pytest.mark.parametrize("bind", [LOOPBACK, "tcp://localhost:*", ABSTRACT])
@pytest.mark.parametrize("insecure", [False, True], ids=["another key", "no key"])
@pytest.mark.parametrize("stranger_is_seed", [False, True])
def test_node_without_this_key_is_neither_admitted_nor_joined(
    bind, insecure, stranger_is_seed, monkeypatch
):
    with SyncNode(endpoint(bind), insecure=insecure and stranger_is_seed) as seed:
        monkeypatch.setenv(STATE_VARIABLE, os.environ[system.RUNTIME_VARIABLE] + "/other")
        Path(os.environ[STATE_VARIABLE]).mkdir()
        is_insecure = insecure and not stranger_is_seed
        with SyncNode(seeds=[seed.endpoint], insecure=is_insecure, wait_for_peers=False) as new:
            wait_until(lambda: failed_handshakes(new) >= 2)
            assert seed.peers() == new.peers() == ()


@pytest.mark.net
def test_plain_node_does_not_dial_a_port_without_the_key():
    with (
        SyncNode() as plain,
        SyncNode(seeds=[plain.endpoint], insecure=True, wait_for_peers=False) as stranger,
    ):
        dialler = stranger if WINDOWS else plain
        wait_until(lambda: failed_handshakes(dialler) >= 2)
        assert stranger.peers() == ()


def test_key_is_random_and_stays(tmp_path, monkeypatch):
    first = key()
    assert re.fullmatch("[0-9a-f]{64}", first)
    assert key() == (tmp_path / "crdtpubsub" / "key").read_text() == first
    (tmp_path / "other").mkdir()
    monkeypatch.setenv(STATE_VARIABLE, str(tmp_path / "other"))
    assert key() != first


@needs_unix("XDG directories")
def test_key_is_in_the_home_directory_whatever_the_runtime_directory(tmp_path, monkeypatch):
    monkeypatch.delenv(STATE_VARIABLE)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv(RUNTIME_DIR, str(tmp_path / "run"))
    path = tmp_path / ".local/state/crdtpubsub/key"
    assert UserKey().path == path
    assert key() == path.read_text()
    assert path.stat().st_mode & 0o777 == 0o600


@needs_unix("XDG directories")
def test_home_of_another_user_is_ignored(tmp_path, monkeypatch):
    import pwd  # noqa: PLC0415

    monkeypatch.delenv(STATE_VARIABLE)
    monkeypatch.setenv("HOME", str(tmp_path) if os.geteuid() == 0 else "/")
    if os.geteuid() == 0:
        os.chown(tmp_path, 1, 1)
    assert UserKey().path.is_relative_to(Path(pwd.getpwuid(os.geteuid()).pw_dir, ".local"))


@needs_unix("modes")
def test_key_that_others_can_read_is_rejected():
    key()
    UserKey().path.chmod(0o644)
    with pytest.raises(ConfigError, match="other users have access; run `chmod 600"):
        key()


def test_first_nodes_that_start_together_agree_on_the_key(monkeypatch):
    """The lock belongs to an open file, so threads compete for it as processes do."""
    real, together = os.urandom, Barrier(8)
    locked, attempts = system.lock_file, set()

    def lock_file(fd):
        if fd not in attempts:  # all have opened the empty file before one may write
            attempts.add(fd)
            together.wait()
        locked(fd)

    drawn = []
    monkeypatch.setattr(system, "lock_file", lock_file)
    monkeypatch.setattr(os, "urandom", lambda size: drawn.append(size) or real(size))
    with ThreadPoolExecutor(8) as pool:
        keys = {*pool.map(lambda _: key(), range(8))}
    assert len(keys) == len(drawn) == 1


def test_only_an_unfinished_key_needs_the_lock(monkeypatch):
    first = key()
    monkeypatch.setattr(user_key, "LOCK_WAIT_S", 0.02)
    with UserKey().path.open("r+b") as held:
        system.lock_file(held.fileno())
        assert key() == first
        held.truncate(0)
        with pytest.raises(ConfigError, match="another process keeps it locked"):
            key()


@pytest.mark.parametrize("content", [b"abc", bytes(64), b"a" * 65], ids=["short", "zeros", "long"])
def test_damaged_key_is_neither_used_nor_replaced(content):
    key()
    path = UserKey().path
    path.write_bytes(content)
    with pytest.raises(ConfigError, match="damaged, and must be deleted"):
        key()
    assert path.read_bytes() == content


def test_no_key_is_put_into_a_directory_that_others_can_read(tmp_path):
    base = tmp_path / "crdtpubsub"
    if os.name == "nt":
        from tests.util.system.open_acl import make_open  # noqa: PLC0415

        make_open(base, directory=True)
    else:
        base.mkdir()
        base.chmod(0o755)
    with pytest.raises(ConfigError, match=r"other users have access.*set CRDTPUBSUB_SECRET"):
        key()
    assert list(base.iterdir()) == []
