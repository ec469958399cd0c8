"""The programs of docs/from-a-hashmap.md, saved and run in their order as the page says."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.project.test_docs import programs

PROGRAMS: Final = programs("docs/from-a-hashmap.md")
STEPS: Final = ("control", "broadcast", "lww", "orset", "gossip", "failure", "sharding")


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="map-") as made:  # short: ipc paths are limited
        for name, text in PROGRAMS.items():
            Path(made, name).write_text(text, "utf-8")
        yield Path(made)


@pytest.mark.net
@pytest.mark.parametrize("name", STEPS)
def test_a_step_runs(name: str, directory: Path) -> None:
    subprocess.run([sys.executable, f"{name}.py"], cwd=directory, check=True, timeout=60)
