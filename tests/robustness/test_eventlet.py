"""Every way to start a node refuses eventlet, in whose threads a node would hang."""

import asyncio
import subprocess
import sys
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

from crdtpubsub import ConfigError, Node, SyncNode
from tests.support.processes.cluster import ROOT

pytestmark = pytest.mark.net

PROGRAM = """
import eventlet
eventlet.monkey_patch()
import asyncio
from asgiref.sync import async_to_sync
from crdtpubsub import ConfigError, Node, SyncNode
from crdtpubsub.broadcaster import Backend
from crdtpubsub.django import ChannelLayer
from crdtpubsub.socketio import Manager

for start in (
    SyncNode().start,
    SyncNode.shared,
    lambda: asyncio.run(Node().start()),
    lambda: async_to_sync(ChannelLayer().group_send)("room", {}),
    lambda: asyncio.run(Backend().connect()),
    Manager,
):
    try:
        start()
    except ConfigError as error:
        print("eventlet" in str(error))
"""


def test_node_starts_only_if_eventlet_has_not_patched_threads(monkeypatch) -> None:
    patched = {"socket", "thread"}
    patcher = SimpleNamespace(is_monkey_patched=patched.__contains__)
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    for start in (
        SyncNode().start,
        SyncNode.shared,
        lambda: asyncio.run(Node().start()),
        lambda: asyncio.run(Node.shared()),
    ):
        with pytest.raises(ConfigError, match=r"after eventlet\.monkey_patch.*use gevent"):
            start()
    patched.remove("thread")
    node = SyncNode.shared()
    assert node.healthy
    node.close()


@pytest.mark.nightly
@pytest.mark.skipif(
    find_spec("eventlet") is None, reason="eventlet is not installed: pip install -e '.[nightly]'"
)
def test_calls_raise_under_real_eventlet() -> None:
    ran = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=ROOT,
        check=False,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (ran.returncode, ran.stdout) == (0, "True\n" * 6), ran.stderr
