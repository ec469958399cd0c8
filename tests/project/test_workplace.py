"""No file holds a mark of unfinished work."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DIRECTORIES = ("benchmarks", "crdtpubsub", "docs", "examples", "tests")

# Spelt in pieces, so that this file does not contain what it forbids.
UNFINISHED = re.compile(r"\b(?:" + "|".join(["TO" + "DO", "FIX" + "ME", "X" * 3]) + r")\b")


def test_no_module_is_marked_unfinished() -> None:
    """What is not done is an issue, not a comment."""
    paths = [*ROOT.glob("*.py"), *(x for top in DIRECTORIES for x in (ROOT / top).rglob("*.py"))]
    marked = [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()}"
        for path in paths
        for number, line in enumerate(path.read_text("utf-8").splitlines(), start=1)
        if UNFINISHED.search(line)
    ]
    assert marked == []
