"""Commands stop reading stdin at the size limit."""

import subprocess
import sys

import pytest

from crdtpubsub import SyncNode
from tests.support.nodes import WAIT_S

MIB = 2**20


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.parametrize(
    ("words", "limit_mib"), [("pub", 16), ("pub --lines", 16), ("pub --parse", 96), ("request", 16)]
)
def test_oversized_input_is_rejected_before_its_end(words, limit_mib, tmp_path) -> None:
    with SyncNode() as node, node.subscribe("room"), (tmp_path / "input").open("w+b", 0) as file:
        file.write(b"text" * MIB)
        file.truncate(128 * MIB)
        file.seek(0)
        ran = subprocess.run(
            [sys.executable, "-m", "crdtpubsub", *words.split(), "room", f"--timeout={WAIT_S}"],
            stdin=file, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert (ran.returncode, file.tell() // MIB) == (1, limit_mib), ran.stderr
    assert f"the limit is {limit_mib * MIB}" in ran.stderr
