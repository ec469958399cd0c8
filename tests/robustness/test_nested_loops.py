"""A reader may run the event loop again, as `asyncio.run` does with `nest_asyncio2`."""

import subprocess
import sys

import pytest

from tests.support.nodes import WAIT_S
from tests.support.releases import ROOT
from tests.support.systems import needs_linux

pytestmark = pytest.mark.net

PIPES = needs_linux("pipes between nodes")


@pytest.mark.parametrize(
    "case",
    [
        pytest.param("watch", marks=PIPES),
        pytest.param("watch_channels", marks=PIPES),
        pytest.param("subscription", marks=needs_linux("the event loop reads the socket")),
        "handler",
        "cancelled_handler",
    ],
)
def test_nested_loop_logs_no_error_and_loses_no_item(case):
    pytest.importorskip("nest_asyncio2", reason="nest_asyncio2 is not installed")
    command = [sys.executable, "-m", "tests.robustness.nesting", case]
    ran = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=3 * WAIT_S, check=False
    )
    assert ran.returncode == 0, ran.stderr
