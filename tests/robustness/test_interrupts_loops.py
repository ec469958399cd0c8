"""No interrupt in a loop skips the release of a lock, a `finally` or a recovery handler.

CPython 3.13 and 3.14 omit conditional backward jumps from the exception table (cpython#130279), so
an interrupt there skips all handlers of that frame. Those of calling frames still run. This module
finds such jumps in the syntax tree, which is the same on every version.
"""

from __future__ import annotations

import ast
import dis
import sys
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.internals import core_of, runtime_of
from tests.support.interrupts import interrupted

PACKAGE: Final = Path(__file__).resolve().parents[2] / "crdtpubsub"

EXEMPT_PACKAGES: Final = {"asgi", "cli"}
"""The server or the command handles Ctrl-C, by cancelling tasks."""

NEVER_IN_MAIN_THREAD: Final = {
    "FinalFlush",  # the I/O thread
    "Runtime._serve",  # the I/O thread
    "DiskThread._run",
    "LocalLayer._sweep",  # the maintenance thread
}
"""Only the main thread gets signals."""


def ends_with_condition(block: list[ast.stmt]) -> bool:
    """Return whether the last instruction of `block` may be a conditional jump."""
    match block[-1] if block else None:
        case ast.If(body=body, orelse=orelse):
            return not orelse or ends_with_condition(body) or ends_with_condition(orelse)
        case ast.Try(body=body, orelse=orelse, finalbody=finalbody):
            return ends_with_condition(finalbody or orelse or body)
        case last:
            return isinstance(last, ast.Assert | ast.Match)


def jumps_back_conditionally(node: ast.AST) -> bool:
    match node:
        case ast.ListComp() | ast.SetComp() | ast.DictComp():
            return any(loop.ifs for loop in node.generators)
        case ast.While() if not isinstance(node.test, ast.Constant):
            return True
        case ast.While() | ast.For() | ast.AsyncFor() if ends_with_condition(node.body):
            return True
        case ast.stmt():
            blocks = [getattr(node, name, []) for name in ("body", "orelse")]
            return any(
                isinstance(second, ast.Continue) and ends_with_condition([first])
                for block in blocks
                for first, second in pairwise(block)
            )
    return False


def handles_interrupts(node: ast.AST) -> bool:
    if isinstance(node, ast.With | ast.AsyncWith):
        return any("suppress(" not in ast.unparse(item) for item in node.items)
    if isinstance(node, ast.Try):
        caught = " ".join(ast.unparse(x.type) if x.type else "BaseException" for x in node.handlers)
        return bool(node.finalbody) or "BaseException" in caught or "KeyboardInterrupt" in caught
    return False


def unsafe_lines(node: ast.AST, name: str = "", *, guarded: bool = False) -> Iterator[int]:
    """Yield the line of each loop in which an interrupt can skip a handler."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        name, guarded = f"{name}.{node.name}".lstrip("."), False
    if name in NEVER_IN_MAIN_THREAD or isinstance(node, ast.Lambda):
        return
    if guarded and jumps_back_conditionally(node):
        yield node.lineno
    inside = []
    if handles_interrupts(node):
        inside = node.body
        if isinstance(node, ast.Try) and node.finalbody:
            inside = [*node.body, *node.handlers, *node.orelse]
    for child in ast.iter_child_nodes(node):
        if guarded or isinstance(child, ast.stmt | ast.ExceptHandler | ast.match_case):
            yield from unsafe_lines(child, name, guarded=guarded or child in inside)


@pytest.mark.slow
def test_no_loop_can_skip_a_handler() -> None:
    unsafe = [
        f"{path.relative_to(PACKAGE)}:{line}"
        for path in sorted(PACKAGE.rglob("*.py"))
        if path.relative_to(PACKAGE).parts[0] not in EXEMPT_PACKAGES
        for line in unsafe_lines(ast.parse(path.read_text("utf-8")))
    ]
    assert unsafe == [], "move these loops into a function, or use `Core.read`"


@pytest.mark.parametrize(
    ("loop", "unsafe"),
    [
        ("[x for x in xs if x]", True),
        ("while xs: f()", True),
        ("for x in xs:\n  if x: f()", True),
        ("for x in xs:\n  if x: f()\n  elif y: g()", True),
        ("for x in xs:\n  assert x", True),
        ("for x in xs:\n  if x:\n   if y: f()\n   continue\n  g()", True),
        ("[f(x) for x in xs]", False),
        ("sum(x for x in xs if x)", False),
        ("f(lambda: [x for x in xs if x])", False),
        ("for x in xs:\n  if x: f()\n  else: g()", False),
        ("for x in xs:\n  if x: continue\n  f()", False),
        ("while True:\n  if xs: break\n  f()", False),
    ],
)
@pytest.mark.parametrize(
    "block", ["with lock:\n {}", "try:\n {}\nfinally: f()", "try:\n {}\nexcept BaseException: f()"]
)
def test_rule_finds_the_jumps_without_a_handler(block: str, loop: str, unsafe: bool) -> None:
    source = block.format(loop)
    assert any(unsafe_lines(ast.parse(source))) == unsafe
    if sys.version_info >= (3, 13) and not unsafe:
        code = dis.Bytecode(source)
        for jump in (step.offset for step in code if step.opname == "JUMP_BACKWARD"):
            assert any(entry.start <= jump < entry.end for entry in code.exception_entries)


@pytest.mark.net
def test_interrupt_anywhere_in_a_filtering_read_frees_the_lock() -> None:
    with SyncNode() as node:
        clients = [node.client() for _ in range(20)]
        for client in clients:
            client.join("room")
        core = core_of(node)
        read = partial(runtime_of(node).lookups.may_miss_members, DEFAULT_SCOPE, "room")
        place, left_locked = 0, []
        while interrupted(place, read):
            if core.lock.held_here():
                left_locked.append(place)
                core.lock.__exit__(None, None, None)  # or the node could not close
            place += 1
        assert place > 10
        assert left_locked == []
