"""The portable tests on a Windows CPython under Wine, and a cluster of Windows and Linux."""

import platform
import re
import shutil
from collections.abc import Iterator
from typing import Final

import pytest

from crdtpubsub import SyncNode
from tests.__main__ import PORTABLE
from tests.support import tools
from tests.support.nodes import wait_until
from tests.support.systems import needs_linux
from tests.util.system.wine import Wine

pytestmark = [
    pytest.mark.outside,
    pytest.mark.nightly,
    pytest.mark.net,
    pytest.mark.timeout(1800),
    needs_linux("Wine"),
]

WAIT_S: Final = 60.0
COUNT: Final = 5000
WINDOWS_NODE: Final = f"""
import sys
from crdtpubsub import SyncNode

with SyncNode(seeds=[sys.argv[1]], secret=sys.argv[2] or None, insecure=True) as node:
    with node.subscribe("windows", meta=sys.platform) as messages:
        node.wait_for("linux", timeout={WAIT_S})
        while True:
            message = messages.get(timeout={WAIT_S})
            if message.wants_reply:
                message.reply(message.data[::-1])
            else:
                node.publish("linux", message.data)
"""


@pytest.fixture(scope="module")
def wine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wine]:
    if platform.machine() != "x86_64":
        pytest.skip("the CPython for Windows needs an x86-64 processor")
    if reason := tools.missing("wine"):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("wine")
    try:
        made = Wine(directory)
        made.install()
        yield made
    finally:
        shutil.rmtree(directory)  # over a gigabyte


@pytest.mark.parametrize("part", PORTABLE)
def test_portable_tests_pass_on_windows(wine: Wine, part: str) -> None:
    with wine.python("-m", "tests", "--portable", part, "-n", "2") as run:
        code = run.wait()
    assert code == 0, wine.output()
    summary = re.findall(r"\d+ passed.*", wine.output())[-1]
    print(part, summary)


@pytest.mark.parametrize("secret", ["", "the secret of two systems"], ids=["plain", "secret"])
def test_windows_node_in_a_cluster_with_a_linux_node(wine: Wine, secret: str) -> None:
    with (
        SyncNode("tcp://127.0.0.1:*", secret=secret or None, insecure=True) as node,
        node.subscribe("linux", max_pending=COUNT) as echoes,
    ):
        with wine.python("-c", WINDOWS_NODE, node.endpoint, secret):
            wait_until(lambda: node.count("windows"), timeout=WAIT_S, why=wine.output)
            assert [member.meta for member in node.members("windows")] == ["win32"]
            for first in range(0, COUNT, 500):
                batch = range(first, first + 500)
                for number in batch:
                    node.publish("windows", number)
                assert [echoes.get(timeout=WAIT_S).data for _ in batch] == [*batch]
            large = bytes(range(256)) * 12_000  # several frames
            assert node.request("windows", large, timeout=WAIT_S).data == large[::-1]
        wait_until(lambda: not node.count("windows"))  # it was killed
