"""The machinery of a test run: missing tools, seeds, selection and time limits."""

import asyncio
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing, suppress
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests import __main__ as runner
from tests.conftest import NIGHTLY
from tests.support import tiers, tools
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, serving
from tests.support.systems import needs_unix

ROOT: Final = Path(__file__).resolve().parents[2]
TESTS: Final = """
import pytest

@pytest.mark.skip("chromium is not installed: apt-get install chromium")
def test_program(): ...

def test_package():
    pytest.importorskip("no_such_package")

@pytest.mark.parametrize("number", range(2))
def test_right(number):
    pytest.skip("needs root")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "summary"),
    [((), "4 skipped"), (("--require-tools",), "3 failed, 1 error")],
    ids=["a contributor", "a machine that has all tools"],
)
def test_missing_tools(tmp_path: Path, options: tuple[str, ...], summary: str) -> None:
    output = run_pytest(tmp_path, TESTS, *options)
    assert summary in output
    assert ("must have the mark `root`" if options else "skipped 2: needs root") in output


@needs_unix("/usr/sbin")
def test_programs_for_root_are_found_with_the_path_of_a_user(monkeypatch) -> None:
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    tools.search_system_directories()
    assert os.get_exec_path()[:2] == ["/usr/bin", "/bin"]
    assert "/usr/sbin" in os.get_exec_path()


@pytest.mark.skipif(NIGHTLY, reason="the nightly run draws new examples")
def test_examples_do_not_depend_on_earlier_imports(monkeypatch) -> None:
    def draw():
        drawn = []

        @settings(max_examples=200)
        @given(st.integers())
        def collect(number):
            drawn.append(number)

        collect()
        return drawn

    before = draw()
    module = ModuleType("constants")
    with tempfile.TemporaryDirectory() as directory:  # Hypothesis ignores paths with "test"
        module.__file__ = str(Path(directory, "constants.py"))
        Path(module.__file__).write_text(f"NUMBERS = {tuple(range(10**9, 10**9 + 1000))}")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        assert draw() == before


@async_test
async def test_open_connection_does_not_hide_the_failure_of_a_test():
    async def greet(reader, writer):
        writer.write(b"hello\n")
        with suppress(asyncio.CancelledError):
            await reader.read()

    with ExitStack() as stack:
        async with asyncio.timeout(WAIT_S):
            with suppress(LookupError):
                async with serving(greet) as port:
                    reader, writer = await asyncio.open_connection("127.0.0.1", port)
                    stack.enter_context(closing(writer))
                    await reader.readline()
                    raise LookupError
            assert await reader.read() == b""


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


@pytest.mark.slow
@needs_unix("SIGALRM")
def test_time_limit_excludes_only_the_wait_for_a_cpu(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, STARVED)
    assert "test_slow[0] - Failed: Timeout" in output
    assert "1 failed, 1 passed" in output


@pytest.mark.parametrize(
    ("options", "code", "lines"),
    [
        (
            [],
            1,
            [
                "deterministic: ok",
                "processes: FAILED with exit code 1",
                "outside: ok",
                "platforms: ok",
            ],
        ),
        (["--part", "outside"], 0, ["outside: ok"]),
    ],
)
def test_each_nightly_part_has_its_own_result(options, code, lines, monkeypatch, capsys) -> None:
    monkeypatch.setenv("HYPOTHESIS_PROFILE", "ci")  # restores what `main` sets
    monkeypatch.setattr(runner, "run_linters", lambda **_: [0])
    monkeypatch.setattr(runner, "run_pytest", lambda *words, **_: int("--part=processes" in words))
    assert runner.main(["--nightly", *options]) == code
    printed = [line.partition(",")[0] for line in capsys.readouterr().out.splitlines()]
    assert printed == [f"part {line}" for line in lines]


@pytest.mark.parametrize(
    ("options", "lints", "selection", "last_words"),
    [
        ([], True, "quick", "-m tests --rest"),
        (["--rest"], False, "not quick", " s"),
        (["--root"], False, "root", " s"),
        (["--ignore", "tests/sim"], True, "quick", "-m tests --rest"),
        (["tests/crdt/test_gaps.py"], True, None, " s"),
    ],
)
def test_options_choose_the_tier(
    options, lints, selection, last_words, monkeypatch, capsys
) -> None:
    calls = []
    monkeypatch.setattr(runner, "run_linters", lambda **_: calls.append("linters") or [0])
    monkeypatch.setattr(
        runner, "run_pytest", lambda *words: calls.append(dict(pairwise(words)).get("-m")) or 1
    )
    assert runner.main(options) == 1
    assert calls == (["linters", selection] if lints else [selection])
    assert capsys.readouterr().out.splitlines()[-1].endswith(last_words)


@pytest.mark.parametrize(("options", "code"), [(["--part", "outside"], 0), (["-k", "typo"], 5)])
def test_only_a_part_may_have_no_quick_tests(options, code, monkeypatch) -> None:
    monkeypatch.setattr(runner, "run_linters", lambda **_: [0])
    monkeypatch.setattr(runner, "run_pytest", lambda *_: pytest.ExitCode.NO_TESTS_COLLECTED)
    assert runner.main(options) == code


@pytest.mark.slow
def test_each_entry_of_the_quick_tier_selects_a_test() -> None:
    """A test that is renamed or marked `slow` would leave that tier unnoticed."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "quick"]
    collected = subprocess.check_output(command, cwd=ROOT, text=True)
    entries = [f"{path}(/.*)?::{test}" if test else path for path, test in tiers.QUICK.items()]
    assert [x for x in entries if not re.search(rf"(?m)^{x}\b", collected)] == []
