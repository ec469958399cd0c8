"""A test that lacks a tool is skipped, and fails where all tools should be there."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
TESTS: Final = """
import pytest

@pytest.mark.skip("chromium is not installed: apt-get install chromium")
def test_program(): ...

def test_package():
    pytest.importorskip("no_such_package")

def test_right():
    pytest.skip("needs root")
"""


@pytest.mark.parametrize(
    ("options", "summary"),
    [((), "3 skipped"), (("--require-tools",), "1 failed, 1 skipped, 1 error")],
    ids=["a contributor", "a machine that has all tools"],
)
def test_missing_tools(tmp_path: Path, options: tuple[str, ...], summary: str) -> None:
    (tmp_path / "test_tools.py").write_text(TESTS)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", *options, str(tmp_path)],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        check=False,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert summary in ran.stdout, ran.stdout + ran.stderr
