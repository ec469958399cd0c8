"""The public names, import paths and pickles of all releases keep working."""

from __future__ import annotations

import inspect
import json
import os
import pickle
import pydoc
import subprocess
import sys
from dataclasses import MISSING, fields, is_dataclass
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import get_type_hints

import pytest

import crdtpubsub
from crdtpubsub import sim
from tests.project.surface import CLASSES
from tests.support.releases import (
    EACH_RELEASE,
    RELEASE_0_8,
    RELEASES,
    RELEASES_0_1,
    ROOT,
    unpack_release,
)

MODULES_OF_CLASSES = """
import json, crdtpubsub, crdtpubsub.sim
found = [getattr(m, name) for m in (crdtpubsub, crdtpubsub.sim) for name in m.__all__]
print(json.dumps([(x.__module__, x.__name__) for x in found if isinstance(x, type)]))
"""

SURFACE = """
import importlib, inspect, json, pathlib

def describe(name, value):
    yield name
    if inspect.isfunction(value := getattr(value, "__func__", value)):
        parameters = inspect.signature(value).parameters.values()
        for place, x in enumerate(parameters):
            if x.name.startswith("_"):
                continue
            if x.kind in (x.POSITIONAL_ONLY, x.POSITIONAL_OR_KEYWORD):
                yield f"{name} takes {x.name} at {place}"
            if x.kind in (x.KEYWORD_ONLY, x.POSITIONAL_OR_KEYWORD):
                yield f"{name} takes {x.name}="
            if x.default is not x.empty:
                yield f"{name} has a default for {x.name}"

CREATED_BY_NODES = "Client", "Events", "Scope", "Subscription", "Watch", "Writer"
PARTS = ".asgi .broadcaster .coordination .django .metrics .sim .socketio .streams .testing"
facts = []
for part in "", *PARTS.split():
    # An editable install would find the modules of today.
    if part and not list(pathlib.Path("crdtpubsub").glob(part[1:] + "*")):
        continue
    module = importlib.import_module("crdtpubsub" + part)
    for name in getattr(module, "__all__", ()):
        facts += describe(f"{part}.{name}", value := getattr(module, name))
        for key in dir(value) if inspect.isclass(value) else ():
            constructor = key == "__init__" and name.removeprefix("Sync") not in CREATED_BY_NODES
            if constructor or not key.startswith("_"):
                facts += describe(f"{part}.{name}.{key}", getattr(value, key, None))
print(json.dumps(facts))
"""

NAMED_FIELDS = """
import dataclasses, pickle, sys, crdtpubsub, crdtpubsub.sim
found = []
for cls in [getattr(m, name) for m in (crdtpubsub, crdtpubsub.sim) for name in m.__all__]:
    if isinstance(cls, type) and dataclasses.is_dataclass(cls):
        if cls.__reduce__ is object.__reduce__:
            value, names = object.__new__(cls), [x.name for x in dataclasses.fields(cls)]
            for name in names:
                object.__setattr__(value, name, name)
            found.append((value, names))
sys.stdout.buffer.write(pickle.dumps(found))
"""
"""Pickles an instance of each public dataclass, in which each field holds its own name."""

PICKLES = """
import asyncio, pickle, sys
from crdtpubsub import *

async def main():
    async with Node("tcp://127.0.0.1:*") as a, Node(seeds=[a.endpoint]) as b:
        events, client = a.events(), a.client("ann")
        await client.join("room", meta={"n": 1})
        (member,) = await b.wait_for("room", timeout=60)
        snapshot = await anext(b.watch("room"))
        receipt = await b.publish("room", "hello", headers={"k": "v"}, confirm=60)
        message = await client.get()
        asking = asyncio.create_task(b.request("room", "ping", timeout=60))
        request = await client.get()
        await request.reply("pong")
        await asking
        await a.del_channel("room")
        values = dict(
            member=member, snapshot=snapshot, receipt=receipt, message=message, request=request,
            exit=await client.get(), address=client.address, peer=b.peers()[0], stats=b.stats(),
            token=a.token(), config=Config(probe_interval_s=2.0), cause=Cause.OP,
            change=Change((member,), (), (), Cause.OP),
            gap=Gap(a.id, 2), limit=LimitReached("peers_full", "", 1),
            error=InvalidNameError(kind="channel", text="", complaint="it is empty"),
        )
    pickles = {}
    for name, value in values.items():
        try:
            pickle.loads(data := pickle.dumps(value))
            pickles[name] = data, repr(value)
        except Exception:
            pass  # this release could not read it either
    sys.stdout.buffer.write(pickle.dumps(pickles))

asyncio.run(main())
"""

LOAD_PICKLES = """
import json, pickle, sys
pickles = pickle.load(sys.stdin.buffer)
print(json.dumps({name: repr(pickle.loads(data)) for name, (data, _) in pickles.items()}))
"""

OLD_IMPORTS = """
import sys, crdtpubsub
assert crdtpubsub.engine.effects.Cause is crdtpubsub.Cause
import crdtpubsub.hosts.fork_server
from crdtpubsub import system
from crdtpubsub.runtime import message
assert message.Message is crdtpubsub.Message
modules = {module for name, module in sys.modules.items() if name.startswith("crdtpubsub")}
assert len({module.__file__ for module in modules}) == len(modules), "a file was loaded twice"
assert all(module.__spec__.name == module.__name__ for module in modules)
"""


@pytest.fixture(scope="module", params=EACH_RELEASE)
def commit(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def release(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack_release(commit, tmp_path_factory)


@pytest.fixture(scope="module")
def surface() -> set[str]:
    return set(json.loads(run_in(ROOT, SURFACE)))


def run_in(release: Path, program: str, stdin: bytes = b"") -> bytes:
    env = {**os.environ, "PYTHONPATH": str(release)}
    return subprocess.check_output(
        [sys.executable, "-c", program], cwd=release, env=env, input=stdin
    )


def as_released(text, commit):
    """Before 0.8, the `repr` of a member omits the metadata."""
    if RELEASES.index(commit) >= RELEASES.index(RELEASE_0_8):
        return text
    return text.replace(", meta={'n': 1}", "")


def test_public_classes_can_be_imported_from_their_old_modules(release: Path) -> None:
    classes = json.loads(run_in(release, MODULES_OF_CLASSES))
    assert len(classes) > 50
    for module, name in classes:
        today = getattr(crdtpubsub, name, None) or getattr(sim, name)
        assert getattr(import_module(module), name) is today


def test_public_names_and_arguments_of_a_release_remain(release: Path, surface: set[str]) -> None:
    facts = json.loads(run_in(release, SURFACE))
    assert ".Node.publish takes confirm=" in facts
    gone = [fact for fact in facts if fact not in surface]
    assert not gone, "\n".join(gone)


def test_every_public_dataclass_of_a_release_loads_whole(release: Path) -> None:
    found = pickle.loads(run_in(release, NAMED_FIELDS))
    assert len(found) > 20
    wrong = []
    for value, names in found:
        for name in {*names, *(each.name for each in fields(value))}:
            loaded = getattr(value, name, MISSING)
            if loaded is MISSING or (name in names and loaded != name):
                wrong.append(f"{type(value).__name__}.{name}")
    assert not wrong, " ".join(wrong)


@pytest.mark.slow
@pytest.mark.net
def test_pickles_of_a_release_are_read(commit: str, release: Path) -> None:
    pickles = pickle.loads(run_in(release, PICKLES))
    assert {"member", "receipt", "exit", "token", "stats", "peer", "gap", "error"} <= pickles.keys()
    for name, (data, old_repr) in pickles.items():
        value = pickle.loads(data)
        if is_dataclass(value):
            assert [x.name for x in fields(value) if not hasattr(value, x.name)] == [], name
        if name == "request":
            assert (value.data, value.wants_reply) == ("ping", False)
        elif name == "config" and commit not in RELEASES_0_1:
            assert repr(value).startswith(old_repr[:-1])
        elif name == "change" and commit in RELEASES_0_1:
            assert as_released(repr(value), commit) == f"{old_repr[:-1]}, superseded=())"
        elif name == "config":
            assert value == crdtpubsub.Config(probe_interval_s=2.0, link_credit_bytes=1024 * 1024)
        elif name == "peer" and commit in RELEASES_0_1:
            assert repr(value).startswith(f"{old_repr[:-1]}, host=None, pid=None, ")
        else:
            assert as_released(repr(value), commit) == old_repr
    assert pickle.loads(pickles["member"][0]).meta == {"n": 1}
    assert pickle.loads(pickles["receipt"][0]).held == ()
    assert pickle.loads(pickles["change"][0]).superseded == ()
    assert pickle.loads(pickles["exit"][0]).replaced is False


@pytest.mark.net
def test_last_release_loads_our_pickles(tmp_path_factory):
    release = unpack_release(RELEASES[-1], tmp_path_factory)
    pickles = pickle.loads(run_in(ROOT, PICKLES))
    assert pickles.keys() == pickle.loads(run_in(release, PICKLES)).keys()
    for _, name in json.loads(run_in(release, MODULES_OF_CLASSES)):
        cls = getattr(crdtpubsub, name, None) or getattr(sim, name)
        pickles[name] = pickle.dumps(cls), repr(cls)
    loaded = json.loads(run_in(release, LOAD_PICKLES, pickle.dumps(pickles)))
    assert loaded == {name: text for name, (_, text) in pickles.items()}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("api", "_api"),
        ("api.sync_clients", "_api.sync"),
        ("api.sync_overlay", "_api.sync"),
        ("arguments.validation", "_api.validation"),
        ("broker.urls", "_transport.broker.urls"),
        ("calls.joining", "_api.joining"),
        ("client", "_api.client"),
        ("concurrency.bell", "_util.concurrency.bell"),
        ("crdt.memberset", "_crdt.memberset"),
        ("delivery.buffers.outbox", "_protocol.delivery.buffers.outbox"),
        ("discovery.local", "_transport.discovery.local"),
        ("engine.outcome", "_protocol.engine.messaging.outcome"),
        ("hosts.uwsgi", "_api.hooks.uwsgi"),
        ("internal", "_api.for_integrations"),
        ("links.receipt", "_protocol.delivery.receipt"),
        ("node", "_api.node"),
        ("reading", "_api.sync"),
        ("runtime.limits", "_runtime.reports.notices"),
        ("runtime.message", "_runtime.clients.message"),
        ("runtime.notices", "_runtime.reports.notices"),
        ("runtime.receipts", "_protocol.delivery.receipt"),
        ("runtime.requests", "_runtime.operations.requests"),
        ("scope", "_api.scope"),
        ("support.text", "_util.text"),
        ("sync", "_api.sync"),
        ("sync_overlay", "_api.sync"),
        ("system", "_util.system"),
        ("transport", "_transport"),
        ("views", "_api.types"),
        ("waiting", "_api.watch"),
        ("waits.steps", "_protocol.waits.steps"),
        ("watching", "_api.watch"),
        ("wire.records", "_protocol.wire.records"),
    ],
)
def test_old_module_name_is_the_same_module(old, new):
    module = import_module(f"crdtpubsub.{old}")
    assert module is import_module(f"crdtpubsub.{new}")
    if "." not in old:
        assert getattr(crdtpubsub, old) is module


def test_old_imports_load_no_file_twice_in_a_new_process():
    subprocess.run([sys.executable, "-W", "error", "-c", OLD_IMPORTS], cwd=ROOT, check=True)


def test_module_that_never_existed_is_not_found():
    assert find_spec("crdtpubsub.engine.nothing") is None
    assert not hasattr(crdtpubsub, "nothing")


@pytest.mark.parametrize("name", CLASSES)
def test_tools_find_the_source_and_the_types_of_a_public_class(name):
    cls = CLASSES[name]
    assert f"class {name}" in inspect.getsource(cls)
    assert inspect.get_annotations(cls).keys() <= get_type_hints(cls).keys()
    assert inspect.getdoc(cls).splitlines()[0] in pydoc.render_doc(cls)
