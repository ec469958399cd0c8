"""The programs in the last release's manual work with today's code."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.conftest import NIGHTLY
from tests.project.pages import BLOCK, REPLACED_VARIABLE, blocks, output_of
from tests.support.forking import python
from tests.support.releases import ROOT, extract
from tests.support.systems import short_directory

pytestmark = [pytest.mark.net, pytest.mark.slow]

BROKEN_ON_PURPOSE: Final = {}
"""A page, and the title or first line of its program -> the reason. The changelog has the steps."""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """Return the page, the title, the text and the shown output of each program."""
    root = extract(tmp_path_factory.mktemp("release"), "README.md", "docs", "examples")
    found = []
    for path in sorted(root.rglob("*.md")):
        page, content = path.relative_to(root).as_posix(), path.read_text("utf-8")
        for title, text in BLOCK.findall(content):
            if (page, title or text.partition("\n")[0]) not in BROKEN_ON_PURPOSE:
                found.append((page, title, text, output_of(text, content)))
    return found


def test_short_programs_print_the_same_twice(released):
    """The second run finds what the first has saved in the default state directory."""
    short = [(page, text, shown) for page, title, text, shown in released if not title]
    assert len(short) >= 25
    changed = []
    for page, text, shown in short:
        with short_directory() as directory:
            Path(directory, "block.py").write_text(text, "utf-8")
            variables = dict.fromkeys(("TMPDIR", "XDG_RUNTIME_DIR", "XDG_STATE_HOME"), directory)
            for run in (1, 2):
                ran = subprocess.run(
                    [*python(), "block.py"],
                    check=False,
                    cwd=directory,
                    env=os.environ | variables,
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    timeout=60,
                )
                if ran.returncode or shown not in (None, ran.stdout):
                    changed.append(f"{page}, run {run}:\n{text}\n{ran.stdout}{ran.stderr}")
    assert not changed, "\n".join(changed)


def run_tests_of(replaced):
    """Run the tests that start the programs of these pages, with these texts instead."""
    tests = {path: path.read_text("utf-8") for path in sorted(ROOT.glob("tests/**/test_*.py"))}
    del tests[Path(__file__).resolve()]
    files = set()
    for page in replaced:
        starting = {x for x, text in tests.items() if "programs(" in text and f'"{page}"' in text}
        assert starting, f"no test starts the programs of {page}"
        files |= starting - {ROOT / "tests/project/test_docs.py"}
    # Some of these tests need packages that only the nightly run installs.
    options = ["-m", "nightly or not nightly"] if NIGHTLY else []
    env = {x: value for x, value in os.environ.items() if not re.match("PYTEST_|HYPOTHESIS_", x)}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-qx", "--tb=short", *options, *sorted(files)],
        cwd=ROOT,
        env=env | {REPLACED_VARIABLE: json.dumps(replaced)},
        check=False,
        capture_output=True,
        text=True,
    )


@pytest.mark.timeout(900)
def test_named_programs_are_unchanged_or_pass_the_tests_of_their_page(released):
    """The tests of today's manual already run a program that is still in it."""
    named = [(page, title, text) for page, title, text, _ in released if title]
    assert len(named) >= 25
    changed = {}
    for page, title, text in named:
        if (title, text) not in blocks().values():
            changed.setdefault(page, {})[title] = text
    if changed:
        ran = run_tests_of(changed)
        assert ran.returncode == 0, ran.stdout + ran.stderr


def test_named_program_that_no_longer_works_is_noticed():
    ran = run_tests_of({"README.md": {"room.py": "from crdtpubsub import RemovedSince"}})
    assert ran.returncode == pytest.ExitCode.TESTS_FAILED, ran.stdout + ran.stderr
