"""`MEANINGS` explains exactly the counters that the source increments and that nodes export."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final, get_args

import pytest

import crdtpubsub
from crdtpubsub import Node
from crdtpubsub._api.for_integrations import CLOSE_CODES
from crdtpubsub._protocol.delivery.responses.questions import COUNTERS as OUTCOME_COUNTERS
from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub._protocol.wire.errors import Reason
from crdtpubsub._runtime.reports.counters import COUNTED, MEANINGS, TOPICS
from crdtpubsub._transport.broker.transport import _STATS as BROKER_STATS
from crdtpubsub.asgi.monitor import JOIN_RESULTS
from tests.support.brokers import KINDS, Broker
from tests.support.coroutines import async_test
from tests.support.internals import core_of

PACKAGE: Final = Path(crdtpubsub.__file__).parent
LAYERS: Final = ("_api", "_protocol", "_runtime", "asgi")

COMPUTED: Final = {
    # Parameters of the functions whose calls `_sites` reads.
    "kind", "label", "limit", "path", "what",
    # Families that `MEANINGS` derives from the same table or type.
    "COUNTERS[outcome]", "f'frames_malformed_{error.reason}'", "f'internal_errors_{what}'",
    "f'noted_{note.kind}'", "f'browser_closes_{closed_by}'", "f'browser_events_{result}'",
    "f'browser_joins_{result}'", "f'browser_rejoins_{cause}'",
}  # fmt: skip
"""The names that are no literals. A new one needs a family in `MEANINGS`."""


def _sites(node: ast.AST, module: str) -> Iterator[tuple[str, ast.expr]]:
    """Yield the prefix and the name of each counter that this piece of syntax increments."""
    match node:
        case ast.AugAssign(ast.Subscript(table, name)) if ast.unparse(table).endswith("counters"):
            yield "", name
        case ast.Assign([ast.Subscript(ast.Name("counters"), name)]) if module == "core":
            yield "", name
        case ast.Assign([ast.Name("label")], name):
            yield "internal_errors_", name
        case ast.Call(function, [name, *rest], keywords):
            if (called := ast.unparse(function)) in (
                "loop.call_soon",
                "rooms.attempt",
            ):  # unrelated
                return
            in_assemblies = called == "self.count" and rest and module == "assembly"
            if in_assemblies or called.endswith(("cluster.count", ".report_limit")):
                yield "", name
            elif called.endswith(("attempt", ".call_soon", "failures.note")):
                yield "internal_errors_", name
            elif called == "partial" and ast.unparse(name).endswith(".call_soon"):
                yield "internal_errors_", rest[0]
            elif called.endswith(".report") and any(k.arg == "subject" for k in keywords):
                yield "", name
                if rest:
                    yield "noted_", name
            elif called.endswith(".report") and any(k.arg == "text" for k in keywords):
                yield "noted_", name


def _values(name: ast.expr) -> list[ast.expr]:
    return [*_values(name.body), *_values(name.orelse)] if isinstance(name, ast.IfExp) else [name]


@cache
def _names() -> tuple[set[str], set[str]]:
    """Return the literal names, and the expressions of the others."""
    literal, computed = set(), set()
    assert all((PACKAGE / layer / "__init__.py").exists() for layer in LAYERS)
    for path in [path for layer in LAYERS for path in (PACKAGE / layer).rglob("*.py")]:
        for node in ast.walk(ast.parse(path.read_bytes())):
            for prefix, name in _sites(node, path.stem):
                for value in _values(name):
                    if isinstance(value, ast.Constant):
                        literal.add(f"{prefix}{value.value}")
                    else:
                        computed.add(ast.unparse(value))
    return literal - {"noted_rejected"}, computed  # `Core.report` does not log that kind


@pytest.mark.slow
def test_every_counter_of_the_source_exists_from_the_start() -> None:
    literal, computed = _names()
    assert sorted(literal - set(COUNTED)) == [], "add them to _runtime/reports/counters.py"
    assert sorted(computed - COMPUTED) == []


@pytest.mark.net
@async_test
async def test_every_meaning_belongs_to_a_counter_of_the_source() -> None:
    """A snapshot cannot show this: it has a 0 for each name of `COUNTED`."""
    async with Node() as node:
        core = core_of(node)
        with core.lock:
            buffers = core.sender.counters()
        transport = [f"transport_{name}" for name in (*core.transport.stats, *BROKER_STATS)]
    families = [*OUTCOME_COUNTERS.values(), *[f"frames_malformed_{x}" for x in get_args(Reason)]]
    families += [f"browser_closes_{code}" for code in CLOSE_CODES]
    families += [f"browser_events_{result}" for result in ("failed", "rejected")]
    families += [f"browser_joins_{result}" for result in (*JOIN_RESULTS.values(), "refused")]
    families += [f"browser_rejoins_{cause}" for cause in GapCause]
    assert sorted(MEANINGS.keys() - {*_names()[0], *buffers, *transport, *families}) == []


@pytest.mark.net
@async_test
async def test_mesh_node_exports_all_counters_but_those_of_a_broker() -> None:
    async with Node() as node:
        exported = node.stats().counters
    assert sorted(exported) == sorted(MEANINGS.keys() - {f"transport_{x}" for x in BROKER_STATS})


@pytest.mark.net
@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_broker_node_exports_exactly_the_counters_with_a_meaning(kind: str) -> None:
    with Broker(kind) as broker:
        async with Node(broker=broker.url) as node:
            assert sorted(node.stats().counters) == sorted(MEANINGS)


def test_every_counter_is_in_one_topic() -> None:
    assert sorted(name for topic in TOPICS.values() for name in topic) == sorted(MEANINGS)


def test_meanings_are_distinct_sentences_that_fit_a_table_cell() -> None:
    assert [x for x in MEANINGS.values() if not re.fullmatch(r"[A-Z][^|\n]+[^.]\.", x)] == []
    assert len(set(MEANINGS.values())) == len(MEANINGS)
