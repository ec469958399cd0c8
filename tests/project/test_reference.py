"""docs/reference/ is what the code says."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

from crdtpubsub import Node

ROOT = Path(__file__).resolve().parents[2]


def test_the_reference_is_current() -> None:
    script = ROOT / "docs" / "generate_reference.py"
    ran = subprocess.run(
        [sys.executable, str(script), "--check"], check=False, capture_output=True, text=True
    )
    assert ran.returncode == 0, f"{ran.stdout}{ran.stderr}\nrun: python {script.relative_to(ROOT)}"


def test_the_reference_lists_exactly_the_public_names() -> None:
    modules = [
        "asgi",
        "broadcaster",
        "coordination",
        "django",
        "metrics",
        "sim",
        "socketio",
        "streams",
        "testing",
    ]
    public = {"crdtpubsub.names.quote", "crdtpubsub.names.unquote"}
    for module in ["crdtpubsub", *(f"crdtpubsub.{name}" for name in modules)]:
        public |= {f"{module}.{name}" for name in import_module(module).__all__}
    inherited = set(dir(Node)) - set(vars(Node))  # listed one by one, by topic
    public |= {f"crdtpubsub.Node.{name}" for name in inherited if not name.startswith("_")}
    pages = "".join(page.read_text("utf-8") for page in ROOT.glob("docs/reference/**/*.md"))
    listed = re.findall(r"^::: (.+)$", pages, re.MULTILINE)
    tables = ["crdtpubsub.Config", "crdtpubsub.LIMITS"]
    assert sorted(listed + tables) == sorted(public)


def test_the_summary_lists_each_kind_of_method() -> None:
    summary = (ROOT / "docs/reference/summary.md").read_text("utf-8")
    for entry in ("await drain(", "from_env(", "standard(", "endpoint`"):
        assert f"    - `{entry}" in summary
    assert "- `await Node.publish(" in summary


def test_the_overview_lists_every_page_of_the_api() -> None:
    """The summary covers only the listed pages."""
    listed = re.findall(r"\(api/(.+?)\)", (ROOT / "docs/reference/api.md").read_text("utf-8"))
    assert sorted(listed) == sorted(page.name for page in ROOT.glob("docs/reference/api/*.md"))
