"""Reduces the test files of a release to the tests that use only its public API.

A top-level statement is removed if it names an internal module, a private attribute, a missing
helper, the code of another release, or a name that a removed statement defines. The rule reads the
text, so it also covers programs in strings and the targets of `monkeypatch`. Many tests read
`x._node` only to get the public node of `x`. They stay, and call today's `node_of` instead.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

PUBLIC_MODULES: Final = {"asgi", "broadcaster", "codec", "config", "coordination", "django"}
PUBLIC_MODULES |= {"errors", "metrics", "names", "sim", "socketio", "streams", "testing"}
PRIVATE: Final = re.compile(r"""((?<!\bself)\.|['"])_[a-z]|\btests\.support\.internals\b""")
OTHER_RELEASE: Final = re.compile(r"\bunpack_release\b")
DOTTED_NAME: Final = re.compile(r"\bcrdtpubsub(?:\.\w+)+")


def keep_public_tests(root: Path, directory: str, release: Path) -> None:
    """Rewrite the test files in `root / directory`. `release` has the package that they tested."""
    modules = {
        ".".join(path.relative_to(release).with_suffix("").parts).removesuffix(".__init__")
        for path in (release / "crdtpubsub").rglob("*.py")
    }
    internal = {x for x in modules if x.partition(".")[2] not in {"", *PUBLIC_MODULES}}
    paths = sorted((root / directory).glob("test_*.py"))
    for path in paths:
        path.write_text(ast.unparse(_NodeOf().visit(ast.parse(path.read_bytes()))), "utf-8")
    while True:  # these files import from each other
        changed = [_reduce(path, root, internal) for path in paths]
        if not any(changed):
            break
    for path in paths:
        with path.open("a", encoding="utf-8") as file:
            file.write("\nfrom tests.support.internals import node_of as public_node_of\n")


class _NodeOf(ast.NodeTransformer):
    def visit_Attribute(self, node: ast.Attribute) -> ast.expr:
        self.generic_visit(node)
        if node.attr == "_node" and isinstance(node.ctx, ast.Load):
            return ast.Call(ast.Name("public_node_of"), [node.value], [])
        return node


def _reduce(path: Path, root: Path, internal: set[str]) -> bool:
    """Return whether anything was removed."""
    statements = [*_split_imports(ast.parse(path.read_text("utf-8")))]
    kept = [x for x in statements if not _uses_internals(x, internal) and _can_import(x, root)]
    defined = _defined_by(*statements)
    while True:
        removed = defined - _defined_by(*kept)
        remaining = [x for x in kept if removed.isdisjoint(_used_by(x))]
        if remaining == kept:
            break
        kept = remaining
    path.write_text("\n".join(map(ast.unparse, kept)), "utf-8")
    return kept != statements


def _split_imports(module: ast.Module) -> Iterator[ast.stmt]:
    for statement in module.body:
        if isinstance(statement, ast.ImportFrom):
            for alias in statement.names:
                yield ast.ImportFrom(statement.module, [alias], statement.level)
        else:
            yield statement


def _imported_by(statement: ast.stmt) -> list[str]:
    imports = [x for x in ast.walk(statement) if isinstance(x, ast.ImportFrom)]
    return [f"{each.module}.{alias.name}" for each in imports for alias in each.names]


def _uses_internals(statement: ast.stmt, internal: set[str]) -> bool:
    text = " ".join([ast.unparse(statement), *_imported_by(statement)])
    # Each internal module is, or lies in, `crdtpubsub.x` or `crdtpubsub.public.x`.
    names = [name.split(".") for name in DOTTED_NAME.findall(text)]
    prefixes = {".".join(parts[:length]) for parts in names for length in (2, 3)}
    return bool(PRIVATE.search(text) or OTHER_RELEASE.search(text) or prefixes & internal)


def _can_import(statement: ast.stmt, root: Path) -> bool:
    """Return whether the helpers that it imports exist."""
    for name in _imported_by(statement):
        path = root.joinpath(*name.split("."))
        if not name.startswith("tests.") or path.is_dir() or path.with_suffix(".py").exists():
            continue
        if not (module := path.parent.with_suffix(".py")).exists():
            return False
        if path.name not in _defined_by(*ast.parse(module.read_text("utf-8")).body):
            return False
    return True


def _defined_by(*statements: ast.stmt) -> set[str]:
    names = set()
    for statement in statements:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(statement.name)
            continue
        for node in ast.walk(statement):
            if isinstance(node, ast.alias):
                names.add(node.asname or node.name.partition(".")[0])
            elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                names.add(node.id)
    return names


def _used_by(statement: ast.stmt) -> Iterator[str]:
    for node in ast.walk(statement):
        match node:
            case ast.Name(id=name) | ast.arg(arg=name):  # an argument may name a fixture
                yield name
            case ast.Call(func=ast.Attribute(attr="usefixtures"), args=names):
                yield from map(ast.literal_eval, names)
