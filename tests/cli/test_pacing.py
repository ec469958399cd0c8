"""A command only observes, and never slows the application."""

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._util import system
from tests.cli.helpers import WITHIN_S, running
from tests.support.systems import short_directory

pytestmark = pytest.mark.net


def test_sub_whose_output_is_not_read_slows_no_publisher(monkeypatch: pytest.MonkeyPatch) -> None:
    with short_directory() as world, running(world, "sub", "room"):
        monkeypatch.setenv(system.RUNTIME_VARIABLE, world)
        with SyncNode.from_env() as node:
            node.wait_for("room", 1, timeout=WITHIN_S)
            for _ in range(100):  # more than any default queue holds
                node.publish("room", "x" * 2**20)
            node.flush(timeout=WITHIN_S)
            assert not node.stats().counters.get("waited_for_reader")
