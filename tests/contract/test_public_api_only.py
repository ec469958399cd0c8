"""The contract uses the public API only, and the faults of `tests.support.faults`."""

import ast
import re
from pathlib import Path

import pytest

PUBLIC = re.compile(
    r"crdtpubsub(\.(codec|config|coordination|errors|names|streams|testing))?(\.[A-Z]\w*)?"
)
INTERNAL_HELPERS = re.compile(r"tests\.(support\.internals|runtime|robustness)\b")


def internals_used(source: str) -> list[str]:
    """Return the internal modules that `source` imports, and the private attributes it uses."""
    found: list[str] = []
    for node in ast.walk(ast.parse(source)):
        names: list[str] = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Attribute) and re.match("_[a-z]", node.attr):
            found.append(node.attr)
        for name in names:
            module, _, last = name.rpartition(".")
            public = PUBLIC.fullmatch(name) or ("." in module and PUBLIC.fullmatch(module))
            ours = name.startswith("crdtpubsub")
            if (ours and (not public or last.startswith("_"))) or INTERNAL_HELPERS.match(name):
                found.append(name)
    return found


def test_contract_uses_no_internals() -> None:
    paths = [path for path in Path(__file__).parent.rglob("*.py") if path.name != "setups.py"]
    used = {str(path): internals_used(path.read_text("utf-8")) for path in paths}
    assert len(used) > 1
    assert {name: found for name, found in used.items() if found} == {}


@pytest.mark.parametrize(
    "line",
    [
        "import crdtpubsub._runtime.core",
        "from crdtpubsub import _protocol",
        "from crdtpubsub._api.client import Client",
        "from crdtpubsub.names import _complaint",
        "from tests.support import internals",
        "node._runtime",
    ],
)
def test_use_of_an_internal_is_found(line: str) -> None:
    assert internals_used(line)
