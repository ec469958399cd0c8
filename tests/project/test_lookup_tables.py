"""The manual's tables of environment variables and of warnings match the source."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from logging import WARNING
from typing import Final

from crdtpubsub import LIMITS
from crdtpubsub._api import environment
from crdtpubsub._runtime.io.isolation import WARNINGS
from crdtpubsub._runtime.reports.losses import LOSSES
from crdtpubsub._runtime.reports.reporter import LEVELS, LOSSY_LIMITS
from tests.project.pages import ROOT

PACKAGE: Final = ROOT / "crdtpubsub"
VARIABLE: Final = re.compile(r"CRDTPUBSUB_[A-Z][A-Z_]*")
PLACEHOLDER: Final = re.compile(r"%[.\d]*[sdrg]|\{\w*\}")

COMPUTED: Final = re.compile(r"[… ]*$|…(; this node keeps trying|; use subscribe|, because …$)")
"""Texts that begin with an argument. The table lists the values of that argument."""

COMPOSED: Final = {"cannot use …", "lost …"}
"""Beginnings that are in no single string of the source."""


def first_column(page: str) -> set[str]:
    """Return the code spans in the first column of the page's tables."""
    cells = re.findall(r"^\| (.+?) \|", (ROOT / "docs" / page).read_text("utf-8"), re.MULTILINE)
    return {span for cell in cells for span in re.findall(r"`(.+?)`", cell)}


@cache
def source_nodes() -> list[ast.AST]:
    """Return the syntax of the package, without the commands, which print their own messages."""
    paths = [path for path in PACKAGE.rglob("*.py") if "cli" not in path.relative_to(PACKAGE).parts]
    return [node for path in paths for node in ast.walk(ast.parse(path.read_text("utf-8")))]


def text_of(node: ast.AST) -> str:
    """Return a string literal with `{}` for its fields, and nothing for any other expression."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(text_of, parts))
        case ast.FormattedValue(value=ast.Name(id="PREFIX" | "SECRET" | "SECRET_FILE" as name)):
            return str(getattr(environment, name))
        case ast.FormattedValue():
            return "{}"
        case _:
            return ""


def as_listed(text: str) -> str:
    """Return the text as the table writes it: without the node's name, and with `…` for fields."""
    return PLACEHOLDER.sub("…", text).removeprefix("…: ")


def warnings_of_the_source() -> Iterator[str]:
    """Yield the text or the kind of each warning. A text in a local variable is not found."""
    yield from [*WARNINGS.values(), *LOSSES.values(), *[LIMITS[limit] for limit in LOSSY_LIMITS]]
    for node in source_nodes():
        if not (isinstance(node, ast.Call) and node.args):
            continue
        function = ast.unparse(node.func)
        is_warning = function.rpartition(".")[2] in ("warn", "warning")
        has_text = len(node.args) > 1 and function.endswith("cluster.report")
        has_text_keyword = function.endswith(".report") and "text" in [x.arg for x in node.keywords]
        if function.endswith(("reporter.warn", "self.warn")):  # the kind comes first
            yield text_of(node.args[-1])
        elif is_warning or has_text or has_text_keyword:
            yield text_of(node.args[0])


def test_every_environment_variable_is_listed() -> None:
    source = "".join(path.read_text("utf-8") for path in PACKAGE.rglob("*.py"))
    read = {*VARIABLE.findall(source), *[environment.PREFIX + x for x in environment._KNOWN]}  # noqa: SLF001
    listed = first_column("configuration.md") | first_column("dev/testing.md")
    assert set(filter(VARIABLE.fullmatch, listed)) == read


def test_every_warning_is_listed() -> None:
    beginnings = tuple(first_column("reference/warnings.md"))
    only_an_event = {"rejected"}
    texts = {as_listed(text) for text in warnings_of_the_source()}
    harmless = {kind for kind, level in LEVELS.items() if level < WARNING}
    texts = {text for text in texts - harmless - only_an_event if not COMPUTED.match(text)}
    assert sorted(text for text in texts if not text.startswith(beginnings)) == []


def test_every_listed_warning_exists() -> None:
    texts = {as_listed(text_of(node)) for node in source_nodes()}
    listed = first_column("reference/warnings.md") - COMPOSED
    assert sorted(x for x in listed if not any(text.startswith(x) for text in texts)) == []


def test_every_warning_and_error_has_the_fields_for_json_logs() -> None:
    calls = [ast.unparse(x) for x in source_nodes() if isinstance(x, ast.Call) and x.args]
    logging = [
        x for x in calls if re.match(r"[\w(). ]+\.(warning|error|exception)\([^)]|log\.log", x)
    ]
    assert len(logging) > 50
    assert [call for call in logging if "extra=log_fields(" not in call] == []
