"""The command line's options, help texts, exit codes and progress bars."""

import argparse
import json
import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from crdtpubsub import LimitReached, PeerLeft, PeerUp, SyncNode
from crdtpubsub._util import system
from crdtpubsub.cli import output
from crdtpubsub.cli.__main__ import _parser, main
from crdtpubsub.cli.container import own_endpoints, service_endpoint
from crdtpubsub.cli.node import _show as show_notice
from crdtpubsub.cli.progress import Bar
from tests.cli.helpers import COMMAND, WITHIN_S, records, run, running
from tests.support.systems import needs_linux, needs_unix, short_directory

net = pytest.mark.net
TCP: Final = "tcp://127.0.0.1:*"
(VERBS,) = [a.choices for a in _parser()._actions if isinstance(a, argparse._SubParsersAction)]
ROOT: Final = Path(__file__).resolve().parents[2]


@pytest.fixture
def world() -> Iterator[str]:
    with short_directory() as path:
        yield path


# -------------------------------------------------------------------- help


@pytest.mark.slow
@pytest.mark.parametrize("verb", VERBS)
def test_help_describes_every_option_and_its_examples_parse(verb: str, capsys) -> None:
    parser = VERBS[verb]
    assert [action.dest for action in parser._actions if not action.help] == []
    parser.print_help()
    said = capsys.readouterr().out
    examples = re.findall(rf"^  crdtpubsub ({verb}\b.*)$", said, re.MULTILINE)
    assert examples
    for example in examples:
        words = shlex.split(re.split(r"\s[<>#]", example)[0])
        assert callable(_parser().parse_args(words).run), example
    assert "exit code: 0 success, 1 failure, 2 usage error, 130 Ctrl-C" in said


@pytest.mark.parametrize("verb", VERBS)
def test_unknown_option_exits_with_2(verb: str, capsys: pytest.CaptureFixture[str]) -> None:
    needed = {"sub": ["room"], "pub": ["room"], "request": ["room"], "members": ["room"]}
    needed["backup"] = ["state", "copy"]
    with pytest.raises(SystemExit) as left:
        main([verb, *needed.get(verb, []), "--nonsense"])
    assert left.value.code == 2
    assert "unrecognized arguments: --nonsense" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["sim", "--nodes", "x"], "must be an integer from 4 to 32, got 'x'"),
        (["sim", "--loss", "x"], "must be a number from 0 to 0.5, got 'x'"),
        (["sim", "--until", "nan"], "must be a number above 0, got 'nan'"),
        (["top", "--every", "0"], "must be a number from 0.1 to 60, got '0'"),
        (["top", "--count", "0"], "must be an integer of at least 1, got '0'"),
        (["peers", "--timeout", "inf"], "must be a number of seconds above 0, got 'inf'"),
        (["bench", "--messages", "1.5"], "from 1 to 100,000,000"),
    ],
)
def test_cli_refuses_invalid_numbers(
    arguments: list[str], says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as left:
        main(arguments)
    assert left.value.code == 2
    assert says in capsys.readouterr().err


# -------------------------------------------------------------------- the environment


@pytest.mark.parametrize(
    ("variable", "value"),
    [("BIND", "7400"), ("ADVERTISE", "here"), ("NAME", "a\nb"), ("CLUSTER", "x" * 256),
     ("SEEDS", "nonsense"), ("SECRET", "short"), ("SEEDS", ""), ("BROKER", ""), ("SECRET", ""),
     ("CLUSTER", ""), ("CLUSTR", "shop")],
)  # fmt: skip
def test_error_names_an_invalid_environment_variable(world: str, variable: str, value: str) -> None:
    done = run(world, "peers", "--timeout", "0.2", stdin=b"", **{f"CRDTPUBSUB_{variable}": value})
    assert (done.returncode, done.stdout) == (2, "")
    assert f"CRDTPUBSUB_{variable}" in done.stderr


@pytest.mark.parametrize(
    ("command", "names"),
    [
        ("peers --bind 7400", "--bind"),
        ("peers --bind 10.0.0.5:7400", "--bind --secret-file --insecure"),
        ("node --bind 0.0.0.0:7400 --insecure", "--bind --advertise --seed"),
        pytest.param(
            "node --bind ipc://a --advertise web:*",
            "--advertise --bind",
            marks=needs_unix("ipc://"),
        ),
        ("node --bind tcp://127.0.0.1:99999", "--bind"),
        ("peers --advertise 0.0.0.0:7400", "--advertise"),
        ("peers --seed web", "--seed"),
        ("doctor --seed web", "--seed"),
        ("doctor web", "ENDPOINT"),
        ("peers --name ''", "--name"),
        ("peers --cluster ''", "--cluster"),
        ("sub room --id ''", "--id"),
        ("sub room --queue ''", "--queue"),
        ("sub --pattern ''", "--pattern"),
        ("sub a* --pattern a*", "--pattern CHANNEL"),
        pytest.param(f"pub room hello --header a={'x' * 5000}", "--header", id="long header"),
    ],
)
def test_error_names_the_option_as_it_is_typed(world: str, command: str, names: str) -> None:
    done = run(world, *shlex.split(command))
    assert done.returncode in (1, 2)
    error = done.stderr.splitlines()[-1]
    assert re.findall(r"--[a-z-]+|\b[A-Z_]{7,}\b|\b[a-z]+=|Node\(", error) == names.split()


@net
def test_cli_reads_the_environment_like_a_node_and_options_win(world: str) -> None:
    with SyncNode("tcp://127.0.0.1:*", name="there", cluster="blue") as node:
        events = node.events()
        env = {
            "CRDTPUBSUB_BIND": "tcp://127.0.0.1:*",
            "CRDTPUBSUB_SEEDS": node.endpoint,
            "CRDTPUBSUB_CLUSTER": "blue",
            "CRDTPUBSUB_NAME": "by the environment",
        }
        (peer,) = records(run(world, "peers", "--json", stdin=b"", **env))
        assert peer["name"] == "there"
        up: Any = next(events)
        assert up.name == f"cli-peers-{os.getpid()} at by the environment"
        assert up.endpoint.startswith("tcp://127.0.0.1:")
        next(events)  # it left
        wrong = {**env, "CRDTPUBSUB_CLUSTER": "green", "CRDTPUBSUB_NAME": "x"}
        run(world, "peers", "--cluster", "blue", "--name", "by an option", stdin=b"", **wrong)
        up = next(events)
        assert up.name == "by an option"


@pytest.mark.slow
@net
@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize("options", [(), ("--bind", "tcp://0.0.0.0:*"), ("--bind", TCP)])
def test_cli_beside_a_service_does_not_take_its_address(
    world: str, options: tuple[str, ...]
) -> None:
    """In the container of a service the variables hold its port, address and name."""
    secret = "5e" * 32
    with SyncNode("tcp://0.0.0.0:*", advertise=TCP, name="web-0", secret=secret) as node:
        events = node.events()
        env = {
            "CRDTPUBSUB_BIND": node.endpoint.replace("127.0.0.1", "0.0.0.0"),
            "CRDTPUBSUB_ADVERTISE": node.endpoint,
            "CRDTPUBSUB_NAME": "web-0",
            "CRDTPUBSUB_SECRET": secret,
        }
        (peer,) = records(run(world, "peers", "--json", *options, **env))
        assert (peer["name"], peer["endpoint"], peer["linked"]) == ("web-0", node.endpoint, True)
        found = run(world, "doctor", *options, **env)
        assert (found.returncode, found.stderr) == (0, "")
        with node.subscribe("room") as messages:
            assert run(world, "pub", "room", "hello", *options, **env).returncode == 0
            assert messages.get(timeout=WITHIN_S).data == "hello"
        for _ in range(3):
            up, gone = next(events), next(events)
            assert (type(up), type(gone)) == (PeerUp, PeerLeft)
            assert up.name.endswith(" at web-0")
            assert up.endpoint != node.endpoint


@pytest.mark.parametrize(
    ("service", "own"),
    [
        (("tcp://0.0.0.0:7400", "tcp://10.0.0.5:7400"), ("tcp://0.0.0.0:*", "tcp://10.0.0.5:*")),
        (("tcp://*:7400-7431", "tcp://[fd00::5]:*"), ("tcp://*:7401-7431", "tcp://[fd00::5]:*")),
        (("tcp://10.0.0.5:7400", None), ("tcp://10.0.0.5:*", None)),
        (("tcp://10.0.0.5:7400-7400", None), ("tcp://10.0.0.5:*", None)),
        (("tcp://10.0.0.5:*", None), ("tcp://10.0.0.5:*", None)),
        (("ipc:///run/node.sock", None), (None, None)),
        ((None, None), (None, None)),
    ],
)
def test_cli_uses_the_address_of_the_service_with_another_port(
    service: tuple[str | None, str | None], own: tuple[str | None, str | None]
) -> None:
    assert own_endpoints(*service) == own


@pytest.mark.parametrize(
    ("bind", "dialled"),
    [
        ("tcp://0.0.0.0:7400", "tcp://127.0.0.1:7400"),
        ("tcp://*:7400-7431", "tcp://127.0.0.1:7400"),
        ("tcp://10.0.0.5:7400", "tcp://10.0.0.5:7400"),
        ("tcp://10.0.0.5:*", None),
        pytest.param(
            "tcp://lo:7400", "tcp://127.0.0.1:7400", marks=needs_linux("the interface lo")
        ),
        ("ipc:///run/node.sock", "ipc:///run/node.sock"),
        (None, None),
    ],
)
def test_a_service_without_seeds_is_the_seed(bind: str | None, dialled: str | None) -> None:
    assert service_endpoint(bind) == dialled


@net
def test_cli_node_binds_the_endpoint_from_the_environment(world: str) -> None:
    with SyncNode(TCP) as node:
        done = run(world, "node", CRDTPUBSUB_BIND=node.endpoint)
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr.endswith("; add --bind 'tcp://127.0.0.1:*'\n")
    with running(world, "node", "--json", CRDTPUBSUB_BIND=TCP, CRDTPUBSUB_NAME="seed") as seed:
        started = seed.record()
        assert (started["name"], started["endpoint"][:16]) == ("seed", "tcp://127.0.0.1:")


@net
@pytest.mark.parametrize("verb", [("node",), ("sub", "room")], ids=" ".join)
@needs_linux("the interface lo")
def test_cli_warns_of_an_address_that_other_hosts_cannot_dial(
    world: str, verb: tuple[str, ...]
) -> None:
    with running(world, *verb, "--bind", "tcp://lo:*", "--insecure") as command:
        assert "tcp://lo:* resolves to tcp://127.0.0.1:" in command.word()


@net
def test_cli_reports_a_taken_port_without_naming_the_environment(world: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = run(world, "node", "--bind", f"tcp://127.0.0.1:{taken.getsockname()[1]}")
    assert done.returncode == 1
    assert "cannot listen" in done.stderr
    assert "CRDTPUBSUB" not in done.stderr


# -------------------------------------------------------------------- bars


@pytest.mark.parametrize("total", [200, None])
def test_progress_bar_is_on_stderr_of_a_terminal_only(
    total: int | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with Bar("worlds", total) as bar:
        bar.at(100)
    said = capsys.readouterr()
    assert said.out == ""
    assert "100" in said.err
    assert "worlds" in said.err
    assert ("/200" in said.err) == (total is not None)
    assert "\x1b[K" in said.err or "\x1b[2K" in said.err  # it is gone at the end


def test_no_progress_bar_without_a_terminal_or_with_quiet(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with Bar("worlds", 200) as bar:
        bar.at(100)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    with Bar("worlds", 200, quiet=True) as bar:
        bar.at(100)
    assert capsys.readouterr() == ("", "")


@pytest.mark.slow
def test_successful_simulations_print_nothing_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "--worlds", "2", "--nodes", "4"]) == 0
    said = capsys.readouterr()
    assert said.out.startswith("2 simulations passed, from seed 1 on: ")
    assert said.err == ""


# -------------------------------------------------------------------- words


def test_cli_hints_at_missing_quotes(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as left:
        main(["pub", "room", "hello", "world"])
    assert left.value.code == 2
    said = capsys.readouterr().err
    assert said.startswith("usage: crdtpubsub pub ")
    assert "unrecognized arguments: world; text with spaces needs quotes" in said


def test_data_may_follow_options(capsys: pytest.CaptureFixture[str]) -> None:
    for verb in ("pub", "request"):
        assert main([verb, "room", "--parse", "--cluster", "nobody", "{not json"]) == 2
        assert "--parse needs JSON" in capsys.readouterr().err


def test_missing_command_prints_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    said = capsys.readouterr()
    assert said.out == ""
    assert "crdtpubsub sub room" in said.err


@pytest.mark.parametrize("as_json", [True, False])
def test_limit_error_names_its_setting(as_json: bool, capsys: pytest.CaptureFixture[str]) -> None:
    show_notice(LimitReached("peers_full", "ab" * 16, 3), as_json=as_json)
    said = capsys.readouterr().out
    assert "LimitReached" in said
    assert "raise Config.peers_max" in said


@net
def test_empty_results_are_explained_except_in_json(world: str) -> None:
    with running(world, "node", "--json") as node:
        node.record()
        assert run(world, "members", "romo").stderr.endswith("'romo' has no members\n")
        assert run(world, "channels", "r").stderr.endswith("no channel begins with 'r'\n")
        assert run(world, "members", "romo", "--json").stderr == ""


@net
@needs_unix("pseudo-terminals")
def test_cli_pub_on_a_terminal_prints_an_eof_hint(world: str) -> None:
    """Without a hint the command would seem to hang."""
    with running(world, "sub", "room", "--count", "1", "--json") as sub:
        assert " is in room" in sub.word()
        terminal, keyboard = os.openpty()
        command = [*COMMAND, "pub", "room"]
        environment = {**os.environ, system.RUNTIME_VARIABLE: world}
        with subprocess.Popen(
            command, cwd=ROOT, env=environment, stdin=keyboard, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        ) as pub:  # fmt: skip
            assert pub.stderr is not None
            assert "Ctrl-D" in pub.stderr.readline()
            os.write(terminal, b"hello\n\x04")
            assert sub.record()["data"] == "hello\n"
            assert pub.wait(timeout=WITHIN_S) == 0
        os.close(terminal)
        os.close(keyboard)


def test_narrow_terminal_does_not_truncate_tables(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "40")
    endpoint = "ipc:///run/user/1000/crdtpubsub/0123456789abcdef/0123456789ab.sock"
    output.table(("node", "endpoint"), [("one", endpoint)])
    assert f"one   {endpoint}" in capsys.readouterr().out.splitlines()


@net
def test_cli_bench_also_writes_its_result_to_a_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "bench.json"
    assert main(["bench", "--messages", "100", "--json", "--output", str(file)]) == 0
    assert json.loads(file.read_text("utf-8")) == json.loads(capsys.readouterr().out)
    assert main(["bench", "--output", str(tmp_path / "nowhere" / "bench.json")]) == 2
    assert "the directory of --output" in capsys.readouterr().err


@pytest.mark.parametrize("port", ["a-b", "-1", "7400-x"])
def test_invalid_port_of_the_service_names_its_variable(world: str, port: str) -> None:
    done = run(world, "peers", CRDTPUBSUB_BIND=f"tcp://127.0.0.1:{port}")
    assert done.returncode == 2
    assert done.stderr.startswith("crdtpubsub: peers: CRDTPUBSUB_BIND must be ")


@pytest.mark.parametrize("module", ["crdtpubsub", "crdtpubsub.cli"])
def test_package_runs_as_a_module(module: str) -> None:
    command = [sys.executable, "-m", module]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 2
    assert ran.stderr.startswith("usage: crdtpubsub ")
