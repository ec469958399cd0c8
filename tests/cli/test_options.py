"""The command line's options, help texts and exit codes."""

import json
import os
import re
import shlex
import subprocess

import pytest

from crdtpubsub import PeerLeft, PeerUp, SyncNode
from crdtpubsub.cli.__main__ import VERBS, _parser, main
from crdtpubsub.cli.container import service_endpoint
from tests.cli.helpers import ROOT, WITHIN_S, records, run, running
from tests.support.forking import python
from tests.support.systems import needs_linux, needs_unix

net = pytest.mark.net
TCP = "tcp://127.0.0.1:*"


# -------------------------------------------------------------------- help


@pytest.mark.parametrize("verb", sorted(VERBS))
def test_help_describes_every_option_and_its_examples_parse(verb, world):
    (verbs,) = [x.choices for x in _parser(verb)._actions if x.choices]  # noqa: SLF001
    assert [action.dest for action in verbs[verb]._actions if not action.help] == []  # noqa: SLF001
    said = run(world, verb, "--help").stdout
    examples = re.findall(rf"^  crdtpubsub ({verb}\b.*)$", said, re.MULTILINE)
    assert examples
    for example in examples:
        words = shlex.split(re.split(r"\s[<>#]", example)[0])
        assert callable(_parser(verb).parse_args(words).run), example
    assert "exit code: 0 success, 1 failure, 2 usage error, 130 Ctrl-C" in said
    assert verb != "pub" or "CRDTPUBSUB_SEEDS" in said


def test_version(world):
    done = run(world, "--version")
    assert (done.returncode, done.stdout.split()[0]) == (0, "crdtpubsub")


@pytest.mark.parametrize(
    ("command", "says"),
    [
        ("unknown", "usage: crdtpubsub"),
        ("sub", "usage: crdtpubsub sub "),
        ("keygen --nonsense", "unrecognized arguments: --nonsense"),
        ("backup state copy --nonsense", "unrecognized arguments: --nonsense"),
        ("pub room hello world", "unrecognized arguments: world; text with spaces needs quotes"),
        ("pub room x --header novalue", "usage: crdtpubsub pub "),
        ("sub room --echo --reply x", "--echo"),
        ("sim --nodes x", "must be an integer from 4 to 32, got 'x'"),
        ("sim --loss x", "must be a number from 0 to 0.5, got 'x'"),
        ("sim --until nan", "must be a number above 0, got 'nan'"),
        ("top --every 0", "must be a number from 0.1 to 60, got '0'"),
        ("top --count 0", "must be an integer of at least 1, got '0'"),
        ("sub room --count 0", "must be an integer of at least 1, got '0'"),
        ("peers --timeout inf", "must be a number of seconds above 0, got 'inf'"),
        ("peers --timeout -1", "must be a number of seconds above 0, got '-1'"),
        ("bench --messages 1.5", "from 1 to 100,000,000"),
        ("bench --size 7", "usage: crdtpubsub bench "),
    ],
)
def test_wrong_usage_exits_with_2(command, says, world):
    done = run(world, *command.split())
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("usage: crdtpubsub")
    assert says in done.stderr


@pytest.mark.parametrize(
    ("command", "says"),
    [
        ("pub room --parse --cluster nobody {no-json", "--parse needs JSON"),  # data may come last
        ("request room --parse --cluster nobody {no-json", "--parse needs JSON"),
        ("pub room x --lines", "--lines"),
        ("pub room x --secret-file /nowhere/at/all", "--secret-file"),
        ("pub room x --bind tcp://0.0.0.0:7400", "--bind"),
        ("pub room x --seed nonsense", "--seed"),
        ("members a\x1bchannel --seed tcp://127.0.0.1:*", "--seed"),
        ("watch room --prefix r", "--prefix"),
        ("sub --pattern a.* --queue workers", "--queue"),
        ("sub --pattern a.* --echo", "--echo"),
    ],
)
def test_invalid_arguments_exit_with_2(command, says, world):
    done = run(world, *command.split(" "))
    assert (done.returncode, done.stdout) == (2, "")
    assert says in done.stderr.splitlines()[-1]


# -------------------------------------------------------------------- the environment


@pytest.mark.parametrize(
    ("variable", "value"),
    [("BIND", "7400"), ("ADVERTISE", "here"), ("NAME", "a\nb"), ("CLUSTER", "x" * 256),
     ("SEEDS", "nonsense"), ("SECRET", "short"), ("SEEDS", ""), ("BROKER", ""), ("SECRET", ""),
     ("CLUSTER", ""), ("CLUSTR", "shop"), ("BIND", "tcp://127.0.0.1:a-b"),
     ("BIND", "tcp://127.0.0.1:-1"), ("BIND", "tcp://127.0.0.1:7400-x")],
)  # fmt: skip
def test_error_names_an_invalid_environment_variable(world, variable, value):
    done = run(world, "peers", "--timeout", "0.2", **{f"CRDTPUBSUB_{variable}": value})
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
def test_error_names_the_option_as_it_is_typed(world, command, names):
    done = run(world, *shlex.split(command))
    assert done.returncode in (1, 2)
    error = done.stderr.splitlines()[-1]
    assert re.findall(r"--[a-z-]+|\b[A-Z_]{7,}\b|\b[a-z]+=|Node\(", error) == names.split()


@net
def test_cli_reads_the_environment_like_a_node_and_options_win(world):
    with SyncNode("tcp://127.0.0.1:*", name="there", cluster="blue") as node:
        events = node.events()
        env = {
            "CRDTPUBSUB_BIND": "tcp://127.0.0.1:*",
            "CRDTPUBSUB_SEEDS": node.endpoint,
            "CRDTPUBSUB_CLUSTER": "blue",
            "CRDTPUBSUB_NAME": "by the environment",
        }
        (peer,) = records(run(world, "peers", "--json", **env))
        assert peer["name"] == "there"
        up = next(events)
        assert up.name == f"cli-peers-{os.getpid()} at by the environment"
        assert up.endpoint.startswith("tcp://127.0.0.1:")
        next(events)  # it left
        wrong = {**env, "CRDTPUBSUB_CLUSTER": "green", "CRDTPUBSUB_NAME": "x"}
        run(world, "peers", "--cluster", "blue", "--name", "by an option", **wrong)
        up = next(events)
        assert up.name == "by an option"


@pytest.mark.slow
@net
@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize("options", [(), ("--bind", TCP)])
def test_cli_beside_a_service_does_not_take_its_address(world, options):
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
def test_a_service_without_seeds_is_the_seed(bind, dialled):
    assert service_endpoint(bind) == dialled


@net
def test_cli_node_binds_the_endpoint_from_the_environment(world):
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
def test_cli_warns_of_an_address_that_other_hosts_cannot_dial(world, verb):
    with running(world, *verb, "--bind", "tcp://lo:*", "--insecure") as command:
        assert "tcp://lo:* resolves to tcp://127.0.0.1:" in command.word()


@pytest.mark.slow
def test_successful_simulations_print_nothing_on_stderr(capsys):
    assert main(["sim", "--worlds", "2", "--nodes", "4"]) == 0
    said = capsys.readouterr()
    assert said.out.startswith("2 simulations passed, from seed 1 on: ")
    assert said.err == ""
    assert main(["sim", "--seed", "1", "--nodes", "4", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["converged"]


# -------------------------------------------------------------------- words


@pytest.mark.parametrize("module", ["crdtpubsub", "crdtpubsub.cli"])
def test_package_runs_as_a_module(module):
    command = [*python(), "-m", module]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 2
    assert ran.stderr.startswith("usage: crdtpubsub ")
