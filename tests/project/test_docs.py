"""Links of the README and of the pages under docs/ resolve, and their Python runs.

A block with a word behind ```python is not run by itself, but compiled: `no-run` needs a server or
a package of its own; a file name is what the page calls the program, and a test of that page starts
it, found by `programs`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
PAGES: Final = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
LINK: Final = re.compile(r"\]\(([^)#\s]*)(?:#([^)\s]*))?\)")
HEADING: Final = re.compile(r"^#+ (.+)$", re.MULTILINE)
FENCED: Final = re.compile(r"^```.*?^```[ \t]*$", re.DOTALL | re.MULTILINE)
BLOCK: Final = re.compile(r"^```python([^\n]*)\n(.*?)^```[ \t]*$", re.DOTALL | re.MULTILINE)
TIMEOUT_S: Final = 60


def blocks() -> dict[str, tuple[str, str]]:
    """Info string and text of each Python block, by page and line."""
    found: dict[str, tuple[str, str]] = {}
    for page in PAGES:
        text = page.read_text("utf-8")
        for block in BLOCK.finditer(text):
            line = text.count("\n", 0, block.start()) + 1
            found[f"{page.relative_to(ROOT)}:{line}"] = (block[1], block[2])
    return found


def programs(page: str) -> dict[str, str]:
    """The programs that a page shows, by the file names that it gives them."""
    named = [
        (info.strip(), text)
        for place, (info, text) in blocks().items()
        if place.startswith(f"{page}:") and info.strip() not in {"", "no-run"}
    ]
    assert len({name for name, _ in named}) == len(named)
    return dict(named)


def anchors(page: Path) -> set[str]:
    """What links can lead to on that page: its headings, as GitHub spells them."""
    found: set[str] = set()
    for heading in HEADING.findall(FENCED.sub("", page.read_text("utf-8"))):
        anchor = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        again = sum(anchor == re.sub(r"-\d+$", "", known) for known in found)
        found.add(f"{anchor}-{again}" if again else anchor)
    return found


def broken(page: Path) -> Iterator[str]:
    """The links that lead nowhere."""
    for target, anchor in LINK.findall(FENCED.sub("", page.read_text("utf-8"))):
        if re.match(r"\w+:", target):
            continue
        there = page.parent / target if target else page
        if not there.exists() or (anchor and anchor not in anchors(there)):
            yield f"{target}#{anchor}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    assert [*broken(page)] == []


@pytest.mark.net
@pytest.mark.parametrize(("info", "block"), blocks().values(), ids=blocks())
def test_python_blocks_run(info: str, block: str) -> None:
    if info.strip():
        compile(block, "block", "exec")
        return
    with tempfile.TemporaryDirectory(prefix="docs-") as directory:  # short: ipc paths are limited
        program = Path(directory, "block.py")
        program.write_text(block, "utf-8")
        ran = subprocess.run(
            [sys.executable, "-W", "error", "-X", "dev", str(program)],
            check=False,
            cwd=directory,
            env={**os.environ, "TMPDIR": directory, "XDG_RUNTIME_DIR": directory},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
    assert ran.returncode == 0, f"exit code {ran.returncode}:\n{ran.stdout}"
