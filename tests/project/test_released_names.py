"""The public names and arguments of the last release remain."""

import json
import os
import subprocess
import sys

from tests.support.releases import ROOT, extract

REMOVED = {}
"""A fact of `SURFACE` that was removed on purpose -> the reason. The changelog has the steps."""

SURFACE = """
import importlib, inspect, json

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
    module = importlib.import_module("crdtpubsub" + part)
    for name in getattr(module, "__all__", ()):
        facts += describe(f"{part}.{name}", value := getattr(module, name))
        for key in dir(value) if inspect.isclass(value) else ():
            constructor = key == "__init__" and name.removeprefix("Sync") not in CREATED_BY_NODES
            if constructor or not key.startswith("_"):
                facts += describe(f"{part}.{name}.{key}", getattr(value, key, None))
print(json.dumps(facts))
"""


def surface_of(package):
    env = {**os.environ, "PYTHONPATH": str(package)}
    output = subprocess.check_output([sys.executable, "-c", SURFACE], cwd=package, env=env)
    return set(json.loads(output))


def test_public_names_and_arguments_remain(tmp_path):
    released = surface_of(extract(tmp_path, "crdtpubsub"))
    assert ".Node.publish takes confirm=" in released
    assert sorted(released - surface_of(ROOT)) == sorted(REMOVED)
