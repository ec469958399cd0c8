"""A process that starts, publishes and ends reaches every subscriber, by each kind of API."""

import json
import subprocess
import sys

import pytest

for needed in ("broadcaster", "channels", "socketio"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

from benchmarks.first_message import SCRIPTS  # noqa: E402
from tests.conftest import scaled  # noqa: E402
from tests.support.processes.cluster import ROOT  # noqa: E402

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.mark.parametrize(
    ("scripts", "options"),
    [
        (1, "--pause 1"),
        pytest.param(scaled(3), "", marks=pytest.mark.nightly),
        pytest.param(1, "--memberships 100000", marks=pytest.mark.nightly),
    ],
)
def test_first_message_of_each_kind_arrives_once(scripts, options):
    command = ["-m", "benchmarks.first_message", "--scripts", str(scripts), *options.split()]
    done = subprocess.run(
        [sys.executable, *command], cwd=ROOT, capture_output=True, text=True, check=False
    )
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    counts = {x["case"].split(",")[0]: (x["arrived"], x["repeated"], x["failed"]) for x in lines}
    assert counts == dict.fromkeys(SCRIPTS, (scripts, 0, 0)), done.stderr
