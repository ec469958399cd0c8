"""Rules of the source layout that the import contracts cannot express."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "crdtpubsub"


def files_in(directory, pattern="*.py"):
    paths = sorted(directory.rglob(pattern))
    assert paths, f"no {pattern} in {directory}"
    return paths


def test_search_of_a_missing_directory_fails():
    with pytest.raises(AssertionError):
        files_in(PACKAGE / "api")


def test_packages_without_an_underscore_are_the_public_ones():
    packages = {x.parent.name for x in files_in(PACKAGE) if x.parent.parent == PACKAGE}
    public = {name for name in packages if not name.startswith("_")}
    assert public == {"asgi", "cli", "coordination", "django", "sim", "socketio", "streams"}


def test_pages_and_comments_name_only_directories_and_files_that_exist():
    # These names also catch a path that lacks its underscore, or its parent package.
    private = {x.name.lstrip("_") for x in PACKAGE.glob("_[a-z]*")}
    nested = {x.parent.name for x in PACKAGE.glob("_[a-z]*/*/__init__.py")}
    packages = "|".join([*private, *nested, "_[a-z]+"])
    quoted_path = re.compile(rf"`(?:crdtpubsub/)?((?:{packages})/[\w/.]*)[`:]")
    texts = [*files_in(PACKAGE), *files_in(ROOT / "docs", "*.md"), ROOT / "CONTRIBUTING.md"]
    named = {name for path in texts for name in quoted_path.findall(path.read_text("utf-8"))}
    existing = {x for path in files_in(PACKAGE) for x in (path, path.parent)}
    assert len(named) > 50
    assert sorted(name for name in named if PACKAGE / name not in existing) == []


def test_api_uses_neither_the_lock_nor_the_engine() -> None:
    uses = [
        f"{path.name}:{node.lineno}: .{node.attr}"
        for path in files_in(PACKAGE / "_api")
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Attribute) and node.attr.strip("_") in ("core", "engine", "lock")
    ]
    assert uses == []


@pytest.mark.slow
def test_only_annotations_of_public_classes_form_import_cycles() -> None:
    imports = {}
    for path in files_in(PACKAGE):
        module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        tree = ast.parse(path.read_text("utf-8"))
        nodes = ast.walk(tree)
        if path.parent.name == "_api":
            nodes = [node for node in tree.body if not getattr(node, "is_lazy", False)]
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
    paths = files_in(ROOT / "tests")
    found = [path.name for path in paths if importing.search(path.read_text("utf-8"))]
    assert found == []
