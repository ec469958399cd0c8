"""docs/reference/ is what the code says."""

import inspect
import re
import subprocess
import sys
from enum import Enum
from functools import cache
from importlib import import_module
from typing import Any, Final

from crdtpubsub import Node
from tests.project.pages import ROOT
from tests.project.surface import attributes_of

REFERENCE: Final = ROOT / "docs" / "reference"
MODULES: Final = "asgi broadcaster coordination django metrics sim socketio streams testing"
ENTRY: Final = re.compile(r"^#+ `([\w.]+)`\n(.*?)(?=^#+ |\Z)", re.DOTALL | re.MULTILINE)
FOR_FRAMEWORKS: Final = {
    "extensions",
    "require_valid_channel_name",
    "require_valid_group_name",
}
"""Attributes of the channel layers that only Django Channels reads."""


@cache
def api_pages() -> dict[str, str]:
    paths = [*sorted(REFERENCE.glob("api/*.md")), REFERENCE / "events.md"]
    return {path.relative_to(REFERENCE).as_posix(): path.read_text("utf-8") for path in paths}


@cache
def entries() -> dict[str, str]:
    """The text under each heading of a name."""
    found = [entry for text in api_pages().values() for entry in ENTRY.findall(text)]
    assert len(dict(found)) == len(found), "a name has two entries"
    return dict(found)


@cache
def public_names() -> dict[str, tuple[str, Any]]:
    """The module and the value of each public name, except for the two that are tables."""
    modules = ["crdtpubsub", *(f"crdtpubsub.{name}" for name in MODULES.split())]
    paths = [(module, name) for module in modules for name in import_module(module).__all__]
    paths += [("crdtpubsub.names", "quote"), ("crdtpubsub.names", "unquote")]
    public = {name: (module, getattr(import_module(module), name)) for module, name in paths}
    assert len(public) == len(paths), "two modules export the same name"
    del public["Config"], public["LIMITS"]
    return public


def members_of(cls: type) -> set[str]:
    """Its methods, properties, fields and enum values, without those that frameworks call."""
    names = attributes_of(cls) - FOR_FRAMEWORKS
    if issubclass(cls, Enum):
        return names | set(cls.__members__)
    if cls.__module__.startswith("crdtpubsub.socketio"):
        return {"host_id", "participants"}
    return names


def test_the_reference_is_current() -> None:
    script = ROOT / "docs" / "generate_reference.py"
    ran = subprocess.run(
        [sys.executable, str(script), "--check"], check=False, capture_output=True, text=True
    )
    assert ran.returncode == 0, f"{ran.stdout}{ran.stderr}\nrun: python {script.relative_to(ROOT)}"


def test_the_reference_lists_exactly_the_public_names() -> None:
    assert {name for name in entries() if "." not in name} == set(public_names())
    for name, (module, _) in public_names().items():
        assert (f"`from {module} import {name}`" in entries()[name]) == (module != "crdtpubsub")


def test_the_reference_has_each_method_property_and_field() -> None:
    """A member has a heading, or its class lists it. The simulator's have internal ones, too."""
    missing = [
        f"{name}.{member}"
        for name, (module, value) in public_names().items()
        if inspect.isclass(value) and module != "crdtpubsub.sim"
        for member in sorted(members_of(value))
        if f"{name}.{member}" not in entries()
        and not re.search(rf"^- `{member}`|\[`{member}`\]", entries()[name], re.MULTILINE)
    ]
    assert missing == []


def test_signatures_have_the_parameters_that_python_reports() -> None:
    for name, text in entries().items():
        owner, _, member = name.partition(".")
        value = public_names()[owner][1]
        value = getattr(value, member, None) if member else value
        is_constructor = inspect.isclass(value) and "```pyi" in text
        if not (inspect.isroutine(value) or is_constructor):
            continue
        first_overload = text.partition("```pyi\n")[2].partition("\n\n")[0]
        parameters = inspect.signature(value).parameters
        expected = [parameter.lstrip("_") for parameter in parameters if parameter != "self"]
        assert re.findall(r"(\w+): ", first_overload) == expected, name
        assert "async def" in first_overload or not inspect.iscoroutinefunction(value), name


def test_attributes_that_a_constructor_sets_are_listed() -> None:
    assert "- `client` ([`Client`](#client)): " in entries()["Subscription"]
    assert "Client.id" in entries()


def test_lists_in_docstrings_stay_lists() -> None:
    assert len(re.findall(r"^\d\. ", entries()["Node.drain"], re.MULTILINE)) > 1


def test_the_pages_show_no_directives_and_no_private_modules() -> None:
    unwanted = re.compile(r"^:::.*|`\]\[.*|crdtpubsub[\w.]*\._\w+", re.MULTILINE)
    for page, text in api_pages().items():
        assert unwanted.findall(text) == [], page


def test_no_two_headings_of_a_page_share_an_anchor() -> None:
    """GitHub numbers the second one, and its links would lead to the first."""
    for page, text in api_pages().items():
        headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
        anchors = [re.sub(r"[^\w ]", "", heading.lower()) for heading in headings]
        assert len(set(anchors)) == len(anchors), page


def test_the_overview_leads_to_every_page_and_name() -> None:
    overview = (REFERENCE / "api.md").read_text("utf-8")
    assert [page for page in api_pages() if f"]({page})" not in overview] == []
    methods = [name for name in attributes_of(Node) if inspect.isroutine(getattr(Node, name))]
    assert [name for name in [*public_names(), *methods] if f"[`{name}`](" not in overview] == []
