"""The machinery of a test run: missing tools, parts and time limits."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests import __main__ as runner
from tests.support.systems import needs_unix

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
    assert summary in run_pytest(tmp_path, TESTS, *options)


def run_pytest(tmp_path: Path, source: str, *options: str) -> str:
    (tmp_path / "test_tools.py").write_text(source)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", *options, str(tmp_path)],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        check=False,
        capture_output=True,
        text=True,
        timeout=60,
    )
    return ran.stdout + ran.stderr


STARVED: Final = """
import time, pytest
from tests.support import timeouts

@pytest.mark.timeout(0.3, func_only=True)
@pytest.mark.parametrize("waited_s", [0, 100])
def test_slow(waiting):
    time.sleep(1)

@pytest.fixture
def waiting(waited_s):
    timeouts.waited_for_cpu_s = iter([0, waited_s]).__next__
"""


@needs_unix("SIGALRM")
def test_time_limit_excludes_only_the_wait_for_a_cpu(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, STARVED)
    assert "test_slow[0] - Failed: Timeout" in output
    assert "1 failed, 1 passed" in output


@pytest.mark.parametrize(
    ("options", "code", "lines"),
    [
        ([], 1, ["deterministic: ok", "processes: FAILED with exit code 1", "outside: ok"]),
        (["--part", "outside"], 0, ["outside: ok"]),
    ],
)
def test_each_nightly_part_has_its_own_result(options, code, lines, monkeypatch, capsys) -> None:
    monkeypatch.setenv("HYPOTHESIS_PROFILE", "ci")  # restores what `main` sets
    monkeypatch.setattr(runner, "_run_linters", lambda **_: [0])
    monkeypatch.setattr(runner, "_pytest", lambda *given: int("--part=processes" in given))
    assert runner.main(["--nightly", *options]) == code
    printed = [line.partition(",")[0] for line in capsys.readouterr().out.splitlines()]
    assert printed == [f"part {line}" for line in lines]
