"""Rules of the source layout that the import contracts cannot express."""

from __future__ import annotations

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "crdtpubsub"


def test_api_uses_neither_the_lock_nor_the_engine() -> None:
    uses = [
        f"{path.name}:{node.lineno}: .{node.attr}"
        for package in ("api", "arguments", "calls", "hosts", "internal")
        for path in PACKAGE.glob(f"{package}/*.py")
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Attribute) and node.attr.strip("_") in ("core", "engine", "lock")
    ]
    assert uses == []


@pytest.mark.slow
def test_only_annotations_of_public_classes_form_import_cycles() -> None:
    imports = {}
    for path in PACKAGE.rglob("*.py"):
        module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        tree = ast.parse(path.read_text("utf-8"))
        nodes = tree.body if path.parent.name == "api" else ast.walk(tree)
        imports[module] = {
            name
            for node in nodes
            if isinstance(node, ast.ImportFrom)
            for name in (node.module, *[f"{node.module}.{alias.name}" for alias in node.names])
        }
    assert len(imports) > 100
    TopologicalSorter(imports).prepare()  # raises CycleError


def test_no_test_module_imports_another() -> None:
    importing = re.compile(r"^from tests\S* import .*\btest_|^from tests\S*\.test_", re.MULTILINE)
    paths = (PACKAGE.parent / "tests").rglob("*.py")
    found = [path.name for path in paths if importing.search(path.read_text("utf-8"))]
    assert found == ["test_last_release.py"]  # in the text of an example
