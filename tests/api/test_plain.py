"""Without the speed-ups of `crdtpubsub/fast.py` everything works as with them."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from crdtpubsub import fast
from tests.conftest import NIGHTLY
from tests.net.cluster import ROOT

pytestmark = pytest.mark.net

SOME = ["joins", "messages", "groups", "watch", "member_cache"]


@pytest.mark.skipif(not fast.enabled, reason="they are off already")
@pytest.mark.timeout(0 if NIGHTLY else 300)
def test_the_tests_of_the_api_pass_without_speed_ups() -> None:
    tests = ["tests/api"] if NIGHTLY else [f"tests/api/test_{name}.py" for name in SOME]
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests],
        cwd=ROOT,
        env={**os.environ, "CRDTPUBSUB_TEST_PLAIN": "1"},
        check=False,
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stdout[-5000:]
