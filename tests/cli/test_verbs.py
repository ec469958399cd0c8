"""The commands that join a cluster: what they print, and how they end."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from math import inf, nan

import pytest

from crdtpubsub import PeerLeft, PeerUp, SyncNode
from tests.cli.helpers import WITHIN_S, records, run, run_process, running, subscriber
from tests.support.nodes import wait_until
from tests.support.ports import free_port
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net

SECRET = "c1" * 32


# -------------------------------------------------------------------- two terminals


def test_two_terminals_without_configuration(world):
    with subscriber(world, "room", "--id", "ann") as sub:
        said = run_process(world, "pub", "room", "hello")
        assert (said.returncode, said.stderr) == (0, "")
        assert said.stdout == "room: delivered to 1 client\n"
        assert sub.line() == "hello"
        header, row = run(world, "members", "room").stdout.splitlines()
        assert header.split("  ")[0] == "MEMBER"
        assert row.split()[0] == "ann"
        assert sub.end() == (130, "", "")


def test_cli_pub_waits_for_the_first_member(world):
    with SyncNode() as node, running(world, "pub", "room", "hello", "--timeout", "60") as pub:
        node.met(1, timeout=WITHIN_S)
        with node.subscribe("room") as messages:
            assert messages.get(timeout=WITHIN_S).data == "hello"
            assert pub.process.wait(timeout=WITHIN_S) == 0


def test_cli_request_gets_the_reply_of_cli_sub(world):
    with subscriber(world, "room", "--id", "ann", "--reply", "42", "--json") as sub:
        said = run(world, "request", "room", "how many?", "--timeout", "20")
        assert (said.returncode, said.stdout, said.stderr) == (0, "42\n", "")
        asked = sub.record()
        assert (asked["data"], asked["wants_reply"]) == ("how many?", True)
        (answer,) = records(run(world, "request", "room", "-", "--json", stdin=b"again"))
        assert (answer["channel"], answer["data"], answer["headers"]) == ("room", "42", {})
        assert answer["name"].startswith("cli-sub-")
        assert sub.record()["data"] == "again"
        run(world, "pub", "room", "no question")
        assert "wants_reply" not in sub.record()
        assert sub.end()[0] == 130


def test_sub_echoes_a_request(world):
    with subscriber(world, "room", "--count", "1", "--echo", "--json") as sub:
        said = run(world, "request", "room", '{"a": [1]}', "--parse", "--json", "--timeout", "20")
        assert [answer["data"] for answer in records(said)] == [{"a": [1]}]
        assert sub.record()["data"] == {"a": [1]}
        assert sub.process.wait(timeout=30) == 0


@pytest.mark.slow
def test_request_reports_a_failure_no_answer_and_no_member(world):
    with (
        SyncNode(name="one") as node,
        node.subscribe("work", id="ann") as requests,
        ThreadPoolExecutor() as pool,
    ):
        pool.submit(lambda: requests.get(timeout=WITHIN_S).fail("no\x1b[2J\nuser"))
        failed = run(world, "request", "work", "who?", "--timeout", "60")
        silent = run(world, "request", "work", "well?", "--timeout", "1")
        nobody = run(world, "request", "hall", "well?")
    assert {(done.returncode, done.stdout) for done in (failed, silent, nobody)} == {(1, "")}
    assert failed.stderr == "crdtpubsub: request: 'ann' on node 'one' failed: 'no\\x1b[2J\\nuser'\n"
    assert silent.stderr.startswith("crdtpubsub: ")
    assert "'hall' has no members" in nobody.stderr


def test_commands_print_json_objects(world):
    with subscriber(world, "room", "hall", "--id", "ann", "--json", "--name", "one") as sub:
        (peer,) = records(run(world, "peers", "--json"))
        assert set(peer) >= {"node", "name", "endpoint", "state", "linked"}
        assert (peer["name"], peer["state"], peer["linked"]) == ("one", "alive", True)
        (member,) = records(run(world, "members", "room", "--json"))
        assert member == {
            "channel": "room", "id": "ann", "node": peer["node"], "name": "one",
            "group": "", "meta": None, "down": False,
        }  # fmt: skip
        assert records(run(world, "channels", "--json")) == [
            {"channel": "hall", "members": 1},
            {"channel": "room", "members": 1},
        ]
        looks = records(run(world, "top", "--count", "6", "--every", "0.1", "--json"))
        look = looks[-1]
        assert any(one["frames_per_s"] > 0 for one in looks)
        assert any(isinstance(one["lag_ms"], float) and one["lag_ms"] >= 0 for one in looks)
        assert look["largest"] == {"hall": 1, "room": 1}
        assert (look["channels"], look["memberships"], len(look["nodes"])) == (2, 2, 1)
        done = run(
            world, "pub", "room", "--parse", "--json", "--header", "k=v", stdin=b'{"a": [1, null]}'
        )
        assert records(done) == [
            {
                "channel": "room", "members": 1, "owners": {peer["node"]: "delivered"},
                "groups": {},
            }
        ]  # fmt: skip
        got = sub.record()
        assert len(got.pop("sender")) == 32
        assert got == {"channel": "room", "data": {"a": [1, None]}, "headers": {"k": "v"}}
        run(world, "pub", "hall", stdin=b"\xff\x00")  # non-text input is sent as bytes
        assert sub.record()["data"] == {"base64": "/wA="}


def test_cli_sub_can_listen_without_being_online(world):
    with subscriber(world, "room", "--unlisted") as sub:
        assert run(world, "members", "room", "--json").stdout == ""
        assert run(world, "pub", "room", "hello").stdout == "room: delivered to 1 client\n"
        assert sub.line() == "hello"


def test_json_output_is_strict_json(world):
    """A value such as NaN is no JSON, and strict parsers refuse it."""

    def no(word):
        raise AssertionError(f"{word} is no JSON")

    deep = "end"
    for _ in range(400):
        deep = [deep]
    said = {
        "numbers": ([nan, inf, -inf, 1.5], [None, None, None, 1.5]),
        "keys": ({1: "int", 2: b"x"}, {"1": "int", "2": {"base64": "eA=="}}),
        "equal keys": ({1: "int", "1": nan}, {"items": [[1, "int"], ["1", None]]}),
        "text": ("x\u2028y", "x\u2028y"),
    }
    with SyncNode("tcp://127.0.0.1:*") as node:
        with subscriber(world, "room", "--id", "ann", "--json", "--seed", node.endpoint) as sub:
            node.wait_for("room", 1, timeout=WITHIN_S)
            for data, shown in said.values():
                node.publish("room", data)
                assert json.loads(sub.line(), parse_constant=no)["data"] == shown
            node.publish("room", deep)
            assert '["..."]' in json.dumps(json.loads(sub.line(), parse_constant=no)["data"])
        with node.subscribe("sensors", meta={"last": nan}):
            (line,) = run(
                world, "members", "sensors", "--json", "--seed", node.endpoint
            ).stdout.splitlines()
            assert json.loads(line, parse_constant=no)["meta"] == {"last": None}


def test_watch_prints_joins_and_leaves(world):
    with running(world, "watch", "room", "--json", "--timeout", "0.1") as watch:
        assert watch.record() == {"event": "snapshot", "members": 0}
        with subscriber(world, "room", "--id", "ann", "--name", "one") as sub:
            joined = watch.record()
            node_id = joined["node"]
            sub.end()
        left = watch.record()
        assert {**joined, "cause": ""} == {
            "event": "joined", "cause": "", "channel": "room", "id": "ann", "node": node_id,
            "name": "one", "group": "", "meta": None,
        }  # fmt: skip
        assert (left["event"], left["cause"], left["id"], left["node"]) == (
            "left", "op", "ann", node_id,
        )  # fmt: skip
        assert left["name"] == "one"  # its node is gone, and was known
        assert watch.end() == (130, "", "")


def test_sub_prints_the_channels_that_match_a_pattern(world):
    with SyncNode() as node, ThreadPoolExecutor() as pool:

        def publish():
            wait_until(lambda: node.publish("eu.alerts", 1, confirm=WITHIN_S).members)
            node.publish("other", 2, confirm=WITHIN_S)
            node.publish("orders.new", 3, confirm=WITHIN_S)

        publishing = pool.submit(publish)
        patterns = "--pattern", "orders.*", "--pattern", "a.>", "--pattern", "*.alerts"
        done = run(world, "sub", *patterns, "--count", "2", "--timeout", "60")
        publishing.result()
    assert (done.returncode, done.stdout) == (0, "eu.alerts: 1\norders.new: 3\n")
    assert "use --pattern 'a.*'" in done.stderr


# -------------------------------------------------------------------- tcp, secrets, clusters


@pytest.mark.slow
def test_over_tcp_with_a_secret_from_a_file_or_the_environment(world, tmp_path):
    (file := tmp_path / "secret").write_text(f"{SECRET}\n")
    join = ("--bind", "tcp://127.0.0.1:*", "--secret-file", str(file), "--cluster", "blue")
    with running(world, "node", "--json", *join) as node:
        seed = node.record()["endpoint"]
        assert seed.startswith("tcp://127.0.0.1:")
        ask = ("peers", "--cluster", "blue", "--json")
        env = {  # lists, so that the commands work during a rotation
            "CRDTPUBSUB_SECRET": f"{SECRET}, {'c2' * 32}",
            "CRDTPUBSUB_SEEDS": f"tcp://127.0.0.1:{free_port()}, {seed}",
        }
        (peer,) = records(run(world, *ask, "--timeout", "20", **env))
        assert (peer["endpoint"], peer["linked"]) == (seed, True)
        stranger = run(world, *ask, "--seed", seed, "--timeout", "0.5")
    assert (stranger.returncode, stranger.stdout) == (1, "")
    assert "doctor" in stranger.stderr
    assert SECRET not in stranger.stderr


# -------------------------------------------------------------------- how they end


def test_node_prints_peer_events_and_exits_on_sigterm(world):
    with running(world, "node", "--json", "--name", "seed") as node:
        started = node.record()
        assert (started["event"], started["name"]) == ("Started", "seed")
        assert run(world, "peers").returncode == 0
        assert [node.record()["event"], node.record()["event"]] == ["PeerUp", "PeerLeft"]
        assert node.end(signal.SIGTERM) == (0, "", "")


@needs_unix("SIGHUP")
def test_closing_the_terminal_sends_a_goodbye(world):
    with SyncNode() as node, node.events() as events, subscriber(world, "room") as sub:
        assert isinstance(next(events), PeerUp)
        assert sub.end(signal.SIGHUP) == (0, "", "")
        assert isinstance(next(events), PeerLeft)


# ---------------------------------------------------------------- no other node answers

TOP = ("top", "--every", "0.1", "--timeout", "0.1")
ALONE = "crdtpubsub: no other node has answered in the first 0.1 s; "


@pytest.mark.parametrize("by_variable", [False, True])
def test_top_with_count_fails_if_no_seed_answers(world, by_variable):
    seed = f"tcp://127.0.0.1:{free_port()}"
    options, env = ([], {"CRDTPUBSUB_SEEDS": seed}) if by_variable else (["--seed", seed], {})
    done = run(world, *TOP, "--json", "--count", "1", *options, **env)
    assert (done.returncode, done.stdout) == (1, "")
    assert "top: no other node answered within 0.1 s; run `crdtpubsub doctor`" in done.stderr


def test_cli_fails_when_no_node_answers_in_time(world):
    done = run(world, "pub", "room", "hello", "--timeout", "0.5")
    assert (done.returncode, done.stdout) == (1, "")
    assert "no other node answered within 0.5 s" in done.stderr
    done = run(world, "sub", "room", "--timeout", "0.3")
    assert done.returncode == 1
    assert done.stderr.endswith("stopped after --timeout, 0.3 s\n")


@pytest.mark.parametrize("command", [TOP, ("watch", "--timeout", "0.1")], ids=["top", "watch"])
def test_command_warns_of_a_silent_seed_and_keeps_running(world, command):
    seed = f"tcp://127.0.0.1:{free_port()}"
    with running(world, *command, "--seed", seed, "--json") as process:
        assert process.process.stderr.readline().startswith(f"{ALONE}run `crdtpubsub doctor`")
        with SyncNode(seed) as node, node.subscribe("room"):
            while "room" not in str(process.record()):
                pass


# ---------------------------------------------------------------- --scope

GAMES = ("--scope", "games", "--timeout", str(WITHIN_S))


@pytest.fixture(params=[False, True], ids=["full", "sharded"])
def ann(world, request):
    """A subscriber of `room` in the scope, beside one of the default scope."""
    with (
        SyncNode() as node,
        node.subscribe("room", "lobby", id="bob"),
        node.scope("games", sharded=request.param).subscribe("room", id="ann") as messages,
    ):
        yield messages


def test_lists_are_those_of_the_scope(world, ann):
    assert records(run(world, "channels", "--json", *GAMES)) == [{"channel": "room", "members": 1}]
    assert [x["id"] for x in records(run(world, "members", "room", "--json", *GAMES))] == ["ann"]
    (sample,) = records(run(world, "top", "--json", "--count", "1", "--every", "0.1", *GAMES))
    assert sample["largest"] == {"room": 1}
    default = run(world, "members", "room", "--json", "--scope", "default", *GAMES[2:])
    assert [x["id"] for x in records(default)] == ["bob"]


def test_messages_and_requests_stay_in_the_scope(world, ann):
    with subscriber(world, "room", "--unlisted", *GAMES) as sub:
        done = run(world, "pub", "room", "hello", *GAMES)
        assert (done.stdout, done.stderr) == ("room: delivered to 2 clients\n", "")
        assert ann.get(timeout=WITHIN_S).data == sub.line() == "hello"
    assert run(world, "pub", "room", "--lines", *GAMES, stdin=b"a\nb\n").returncode == 0
    assert [ann.get(timeout=WITHIN_S).data for _ in range(2)] == ["a", "b"]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: ann.get(timeout=WITHIN_S).reply("pong"))
        assert run(world, "request", "room", "ping", *GAMES).stdout == "pong\n"


def test_misspelt_scope_and_empty_list_name_the_other_scopes(world, ann):
    said = run(world, "members", "room", "--scope", "game", *GAMES[2:]).stderr
    assert "no other node has opened the scope 'game'; they have 'default', 'games'\n" in said
    for command in ("members", "channels"):
        assert "for 'games', add --scope" in run(world, command, "hall", *GAMES[2:]).stderr


# ---------------------------------------------------------------- names are escaped

NAME = "ann\u202e\u2028bob"
ESCAPED = r"ann\u202e\u2028bob"


@pytest.fixture
def odd_names():
    """A member whose names could reverse or split a line."""
    with SyncNode(name=NAME) as node, node.subscribe(NAME, id=NAME, queue=NAME, meta=NAME):
        yield


@pytest.mark.parametrize(
    "command",
    [
        ("peers",),
        ("channels",),
        ("members", NAME),
        ("pub", NAME, "hello"),
        ("doctor",),
        ("top", "--count", "1", "--every", "0.1"),
    ],
    ids=lambda command: command[0],
)
@pytest.mark.usefixtures("odd_names")
def test_result_has_escaped_names(world, command):
    done = run(world, *command, "--timeout", "30")
    assert ESCAPED in done.stdout
    assert (done.stdout + done.stderr).replace("\n", "").isprintable()


@pytest.mark.usefixtures("odd_names")
def test_watch_escapes_channel_id_node_group_and_metadata(world):
    with running(world, "watch", "--timeout", "30", PYTHONUTF8="1") as watch:
        assert watch.line() == "= 1 member"
        assert watch.line() == "  _: _ on _  [_]  _".replace("_", ESCAPED)


@pytest.mark.usefixtures("odd_names")
def test_node_escapes_its_own_name_and_those_in_events(world):
    with running(world, "node", "--name", f"{NAME}2", PYTHONUTF8="1") as node:
        assert node.line().startswith(f"node {ESCAPED}2 (")
        assert f" name={ESCAPED} " in node.line()


# ---------------------------------------------------------------- the state directory


@pytest.mark.slow
def test_node_has_the_stored_channels_after_a_restart(world, tmp_path):
    env = {"CRDTPUBSUB_STATE_DIR": str(tmp_path)}
    with running(world, "node", "--json", **env) as command:
        assert command.record()["event"] == "Started"
        with SyncNode() as node:
            node.met(1, timeout=WITHIN_S)
            for channel in ("chess", "go"):
                node.add_channel(channel, outlives_node=True)
            node.del_channel("go")
        _, _, errors = command.end(signal.SIGTERM)
        assert errors == ""
    with running(world, "node", "--json", **env) as command:
        assert command.record()["event"] == "Started"
        done = run(world, "channels", "--json", "--timeout", str(WITHIN_S))
    assert [record["channel"] for record in records(done)] == ["chess"]


@pytest.mark.slow
def test_node_without_a_directory_warns_of_the_last_copy(world):
    with running(world, "node", "--json", CRDTPUBSUB_STATE_DIR="none") as command:
        assert command.record()["event"] == "Started"
        with SyncNode(state_dir=None) as node:
            node.met(1, timeout=WITHIN_S)
            node.add_channel("chess", outlives_node=True)
        _, _, errors = command.end(signal.SIGTERM)
    assert "lasting_lost" in errors
    assert "CRDTPUBSUB_STATE_DIR" in errors
