"""A command imports only its own module, and a frozen program still finds all of them."""

import dis
import gc
import json
import subprocess
import sys

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.cli import __main__ as entry
from crdtpubsub.cli.__main__ import VERBS, main
from tests.cli.helpers import ROOT, WITHIN_S

LIST_MODULES = """
import contextlib, json, sys
from crdtpubsub.cli.__main__ import main
with contextlib.suppress(SystemExit):
    main()
print(json.dumps([*sys.modules]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("verb", sorted(VERBS))
def test_command_imports_no_other_command(verb):
    command = [sys.executable, "-c", LIST_MODULES, verb, "--help"]
    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=WITHIN_S)
    assert output.startswith(f"usage: crdtpubsub {verb} ")
    modules = set(json.loads(output.splitlines()[-1]))
    assert {name for name in VERBS if f"crdtpubsub.cli.{name}" in modules} == {verb}
    assert not modules & {"crdtpubsub.sim", "crdtpubsub.cli.demo.story", "rich"}


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.parametrize(
    "words", ["peers", "members 東京", "pub 東京 --lines", "top --json --count 1 --every 0.1"]
)
def test_piped_command_does_not_import_rich(words):
    command = [sys.executable, "-c", LIST_MODULES, *words.split()]
    with SyncNode() as node, node.subscribe("東京", id="東京"):
        ran = subprocess.run(
            command, cwd=ROOT, input=b"hello", capture_output=True, timeout=WITHIN_S, check=True
        )
    *results, modules = ran.stdout.splitlines()
    assert results
    assert "rich" not in json.loads(modules)


@pytest.mark.parametrize("arguments", [["--help"], ["-h", "pub"], ["pubb"], ["options"]])
def test_help_and_unknown_command_list_all_commands(arguments, capsys):
    with pytest.raises(SystemExit):
        main(arguments)
    output = "".join(capsys.readouterr())
    assert [verb for verb in VERBS if verb not in output] == []


def test_verbs_are_the_commands_of_the_help():
    assert {module.__name__.rpartition(".")[2] for module in entry._import_verbs("")} == VERBS


def test_import_statement_names_each_command_for_pyinstaller():
    instructions = dis.get_instructions(entry._import_verbs)
    assert {one.argval for one in instructions if one.opname == "IMPORT_FROM"} == VERBS


def test_only_a_whole_process_freezes_its_garbage_collector(monkeypatch):
    freezes = []
    monkeypatch.setattr(gc, "freeze", lambda: freezes.append(True))
    monkeypatch.setattr(sys, "argv", ["crdtpubsub", "keygen"])
    assert (main(), main(["keygen"]), freezes) == (0, 0, [])
    assert (entry.main_of_process(), freezes) == (0, [True])
