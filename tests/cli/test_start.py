"""A command imports only its own module, and a frozen program still finds all of them."""

import ast
import inspect
import json
import re
import subprocess
import sys

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.cli import __main__ as entry
from crdtpubsub.cli.__main__ import VERBS
from tests.cli.helpers import ROOT, WITHIN_S, run

LIST_MODULES = """
import contextlib, io, json, sys

for command in sys.argv[1:]:
    from crdtpubsub.cli.__main__ import main

    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.suppress(SystemExit):
        main(command.split())
    print(json.dumps([output.getvalue(), [*sys.modules]]))
    for name in [name for name in sys.modules if name.startswith("crdtpubsub.cli")]:
        del sys.modules[name]
"""


def outputs_and_modules(*commands):
    """Run the commands in a new interpreter, which forgets the package `cli` after each."""
    program = [sys.executable, "-c", LIST_MODULES, *commands]
    lines = subprocess.check_output(program, cwd=ROOT, input=b"hello", timeout=WITHIN_S)
    return [*map(json.loads, lines.splitlines())]


@pytest.mark.slow
def test_command_imports_no_other_command():
    results = outputs_and_modules(*[f"{verb} --help" for verb in VERBS])
    for verb, (output, modules) in zip(VERBS, results, strict=True):
        assert output.startswith(f"usage: crdtpubsub {verb} ")
        assert {name for name in VERBS if f"crdtpubsub.cli.{name}" in modules} == {verb}
        assert not {*modules} & {"crdtpubsub.sim", "crdtpubsub.cli.demo.story", "rich"}, verb


@pytest.mark.slow
@pytest.mark.net
def test_piped_command_does_not_import_rich():
    commands = "peers", "members 東京", "pub 東京 --lines", "top --json --count 1 --every 0.1"
    with SyncNode() as node, node.subscribe("東京", id="東京"):
        results = outputs_and_modules(*commands)
    for command, (output, modules) in zip(commands, results, strict=True):
        assert (bool(output), "rich" in modules) == (True, False), command


def test_verbs_are_the_commands_of_the_help(world):
    assert {*re.findall(r"^    (\w+)  ", run(world, "--help").stdout, re.MULTILINE)} == VERBS


def test_import_statement_names_each_command_for_pyinstaller():
    imports = [
        x for x in ast.walk(ast.parse(inspect.getsource(entry))) if type(x) is ast.ImportFrom
    ]
    assert {name.name for x in imports if x.module == "crdtpubsub.cli" for name in x.names} >= VERBS
