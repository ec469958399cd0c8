"""The pages of the manual, and the programs in them."""

import json
import os
import re
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.support.ports import free_port

ROOT: Final = Path(__file__).resolve().parents[2]
_BESIDE_EXAMPLES: Final = [
    path for path in (ROOT / "examples").rglob("*.md") if "node_modules" not in path.parts
]
PAGES: Final = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *_BESIDE_EXAMPLES])
BLOCK: Final = re.compile(
    r'^```python(?: title="([^"]*)")?\n(.*?)^```[ \t]*$', re.DOTALL | re.MULTILINE
)
OUTPUT: Final = re.compile(r"```\n\n```text\n(.*?)^```", re.DOTALL | re.MULTILINE)
REPLACED_VARIABLE: Final = "TEST_REPLACED_PROGRAMS"
"""JSON of page -> file name -> text. The tests of that page then run those programs."""


@cache
def blocks() -> dict[str, tuple[str, str]]:
    """File name, if any, and text of each Python block, by page and line."""
    found: dict[str, tuple[str, str]] = {}
    for page in PAGES:
        text = page.read_text("utf-8")
        for block in BLOCK.finditer(text):
            line = text.count("\n", 0, block.start()) + 1
            found[f"{page.relative_to(ROOT).as_posix()}:{line}"] = (block[1] or "", block[2])
    return found


def output_of(block: str, text: str) -> str | None:
    """What a page's text shows as the output of one of its Python blocks."""
    shown = OUTPUT.match(text, text.index(block) + len(block))
    return shown[1] if shown else None


def programs(page: str) -> dict[str, str]:
    """The programs that a page shows, by the file names that it gives them."""
    replaced = json.loads(os.environ.get(REPLACED_VARIABLE, "{}")).get(page, {})
    named = [
        (name, text)
        for place, (name, text) in blocks().items()
        if place.startswith(f"{page}:") and name
    ]
    assert len({name for name, _ in named}) == len(named)
    return dict(named) | replaced


def snippets(page: str, language: str) -> list[str]:
    """The blocks of a page in another language, such as `js` or `sql`."""
    text = (ROOT / page).read_text("utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def save_programs(page: str, directory: Path) -> None:
    for name, text in programs(page).items():
        (directory / name).write_text(text, "utf-8")


def several_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the variables of docs/deployment.md."""
    port = free_port(16)
    monkeypatch.setenv("CRDTPUBSUB_BIND", f"tcp://127.0.0.1:{port}-{port + 15}")
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", f"tcp://127.0.0.1:{port}")
    monkeypatch.setenv("CRDTPUBSUB_SECRET", "5e" * 32)
    monkeypatch.setenv("CRDTPUBSUB_CLUSTER", "shop")


def page(name: str) -> str:
    return (ROOT / "docs/deployment" / f"{name}.md").read_text("utf-8")


def compose_recipe() -> str:
    """Return the first recipe of the page, which `test_containers.py` runs."""
    return page("compose").partition("```yaml\n")[2].partition("```")[0]
