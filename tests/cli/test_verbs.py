"""The CLI commands that join a cluster, run as real processes."""

import asyncio
import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from math import inf, nan
from pathlib import Path
from typing import Any

import pytest

from crdtpubsub import ConfigError, SyncNode
from crdtpubsub.cli import output, stdin
from crdtpubsub.cli.__main__ import main
from tests.cli.helpers import WITHIN_S, Running, records, run, run_process, running
from tests.support.coroutines import async_test
from tests.support.nodes import wait_until
from tests.support.systems import needs_unix, short_directory

net = pytest.mark.net
SECRET = "c1" * 32


@pytest.fixture
def world() -> Iterator[str]:
    """A rendezvous directory of our own, with a short path: those of ipc are limited."""
    with short_directory() as path:
        yield path


def ready(sub: Running) -> None:
    assert " is in room" in sub.word()


# -------------------------------------------------------------------- two terminals


@net
def test_two_terminals_without_configuration(world: str) -> None:
    with running(world, "sub", "room", "--id", "ann") as sub:
        ready(sub)
        said = run_process(world, "pub", "room", "hello")
        assert (said.returncode, said.stdout, said.stderr) == (
            0,
            "room: delivered to 1 client\n",
            "",
        )
        assert sub.line() == "hello"
        header, row = run(world, "members", "room").stdout.splitlines()
        assert header.split("  ")[0] == "MEMBER"
        assert row.split()[0] == "ann"
        assert sub.end() == (130, "", "")


@net
def test_cli_pub_waits_for_the_first_member(world: str) -> None:
    with running(world, "node", "--json") as node:
        node.record()
        with running(world, "pub", "room", "hello", "--timeout", "20") as pub:
            assert node.record()["event"] == "PeerUp"
            with running(world, "sub", "room", "--count", "1") as sub:
                assert sub.line() == "hello"
                assert sub.process.wait(timeout=10) == 0
            assert pub.process.wait(timeout=10) == 0


@net
def test_cli_request_gets_the_reply_of_cli_sub(world: str) -> None:
    with running(world, "sub", "room", "--id", "ann", "--reply", "42", "--json") as sub:
        ready(sub)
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


@net
def test_cli_sub_echoes_and_cli_request_reports_no_answer(world: str) -> None:
    with running(world, "sub", "room", "--count", "1", "--echo", "--json") as sub:
        ready(sub)
        said = run(world, "request", "room", '{"a": [1]}', "--parse", "--json", "--timeout", "20")
        assert [answer["data"] for answer in records(said)] == [{"a": [1]}]
        assert sub.record()["data"] == {"a": [1]}
        assert sub.process.wait(timeout=30) == 0
    with running(world, "sub", "room", "--id", "ann") as sub:
        ready(sub)
        silent = run(world, "request", "room", "well?", "--timeout", "2")
        assert (silent.returncode, silent.stdout) == (1, "")
        assert silent.stderr.startswith("crdtpubsub: ")
        nobody = run(world, "request", "hall", "well?")
        assert (nobody.returncode, nobody.stdout) == (1, "")
        assert "'hall' has no members" in nobody.stderr
        wrong = run(world, "request", "room", "{", "--parse")
        assert (wrong.returncode, wrong.stdout) == (2, "")
        assert run(world, "sub", "room", "--echo", "--reply", "x").returncode == 2


@net
def test_commands_print_json_objects(world: str) -> None:
    with running(world, "sub", "room", "hall", "--id", "ann", "--json", "--name", "one") as sub:
        ready(sub)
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


@net
def test_cli_shows_the_queue_group_of_a_member(world: str) -> None:
    with running(world, "sub", "room", "--queue", "workers", "--id", "ann", "--json") as sub:
        assert " is in room as one of workers, on " in sub.word()
        _, row = run(world, "members", "room").stdout.splitlines()
        assert row.split()[3] == "workers"
        (member,) = records(run(world, "members", "room", "--json"))
        assert (member["id"], member["group"]) == ("ann", "workers")
        (said,) = records(run(world, "pub", "room", "a job", "--json"))
        assert said["groups"] == {"workers": "delivered"}
        assert said["owners"] == {member["node"]: "delivered"}
        got = sub.record()
        assert (got["data"], got["group"]) == ("a job", "workers")
        with running(world, "watch", "room", "--json") as watch:
            shown = watch.record()
            while shown.get("id") != "ann":
                shown = watch.record()
            assert shown["group"] == "workers"


@net
def test_lines_of_stdin_arrive_in_order(world: str) -> None:
    with running(world, "sub", "room", "--count", "700") as sub:
        ready(sub)
        text = "".join(f"line {n}\n" for n in range(700)).encode()
        done = run(world, "pub", "room", "--lines", stdin=text)
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout == "published 700 messages to room, 0 refused by a node\n"
        assert [sub.line() for _ in range(700)] == [f"line {n}" for n in range(700)]


@pytest.mark.nightly
@net
@pytest.mark.parametrize("mark", ["\ufeff", ""], ids=["marked", "unmarked"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_lines_from_a_windows_editor_are_text(world: str, encoding: str, mark: str) -> None:
    """A byte-order mark is no part of the first message, and UTF-16 does not travel as bytes."""
    text = "größe\r\n\U0001d11e 2\r\nlast"
    with running(world, "sub", "room", "--json", "--count", "3") as sub:
        ready(sub)
        done = run(world, "pub", "room", "--lines", stdin=(mark + text).encode(encoding))
        assert (done.returncode, done.stderr) == (0, "")
        assert [sub.record()["data"] for _ in range(3)] == text.split("\r\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"], ids=["LF", "CR LF", "CR"])
@async_test
async def test_lines_end_alike_wherever_the_input_is_cut(
    end: str, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = f"größe{end}{end}\ufeffjoined file{end}last{end}".encode(encoding)
    for size in range(1, len(data) + 1):
        parts = iter([data[at : at + size] for at in range(0, len(data), size)])
        monkeypatch.setattr(stdin, "_read_chunk", lambda p=parts: asyncio.sleep(0, next(p, b"")))
        lines = [line.decode() async for line in stdin.lines()]
        assert lines == ["größe", "", "joined file", "last"], size


@net
def test_blank_lines_between_json_values_are_skipped(world: str) -> None:
    with running(world, "sub", "room", "--json", "--count", "3") as sub:
        ready(sub)
        text = '\n{"a": 1}\r \t\r""\r\r\n3\n\u00a0\n\n'.encode()
        done = run(world, "pub", "room", "--lines", "--parse", stdin=text)
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.startswith("published 3 messages")
        assert [sub.record()["data"] for _ in range(3)] == [{"a": 1}, "", 3]


async def lines_of(monkeypatch, *parts):
    unread = iter(parts)
    monkeypatch.setattr(stdin, "_read_chunk", lambda: asyncio.sleep(0, next(unread, b"")))
    return [line async for line in stdin.lines()]


@pytest.mark.parametrize(
    ("data", "lines"),
    [
        (b"", []),
        (b"a", [b"a"]),
        (b"caf\xe9\n", [b"caf\xe9"]),
        (b"a\0\n", [b"a\0"]),
        (b"abc\0\nde\0\n", [b"abc\0", b"de\0"]),
        ("\ufeff東 is east".encode("utf-16-le"), ["東 is east".encode()]),
        (b"\xef\xbb\xbfa\0b\n", [b"a\0b"]),
        ("größe".encode("utf-16-be"), ["größe".encode()]),
        ("a 東\r\nb".encode("utf-16-le"), ["a 東".encode(), b"b"]),
    ],
)
@async_test
async def test_first_bytes_select_the_encoding(data, lines, monkeypatch):
    assert await lines_of(monkeypatch, data) == lines


@pytest.mark.parametrize("data", [b"a\0b\0 and more", bytes(3) + b"a and more!!"])
@async_test
async def test_input_that_is_invalid_in_its_encoding_is_rejected(data, monkeypatch):
    with pytest.raises(ConfigError, match=r"^stdin is not valid UTF-\d\d-[LB]E: \w"):
        await lines_of(monkeypatch, data)


@pytest.mark.nightly
@net
@pytest.mark.parametrize(
    ("lines", "code", "why"),
    [
        (b'{"a": 1}\n\n2\n{a}\n4\n', 2, "line 4: --parse needs JSON: Expecting property name"),
        (b"[1]\n2\n\xff\n", 2, "line 3: --parse needs JSON, got data that is not UTF-8"),
        (b"[1]\n2\n18446744073709551616\n", 1, "line 3: cannot pack int: "),
        (b"\xff\xfe[\x001\x00]\x00\n\x002\x00\n\x003", 2, "line 3: stdin is not valid UTF-16"),
    ],
    ids=["no JSON", "no text", "no payload", "no UTF-16"],
)  # fmt: skip
def test_the_first_line_that_cannot_be_published_is_named(
    world: str, lines: bytes, code: int, why: str
) -> None:
    with running(world, "sub", "room", "--json") as sub:
        ready(sub)
        done = run(world, "pub", "room", "--lines", "--parse", "--json", stdin=lines)
        assert done.returncode == code
        assert done.stderr.startswith(f"crdtpubsub: pub: {why}")
        assert done.stderr.endswith("; only the lines before it were published\n")
        assert records(done) == [{"channel": "room", "published": 2, "refused": 0}]
        assert sub.record()["data"] in ({"a": 1}, [1])
        assert sub.record()["data"] == 2


@net
def test_json_output_is_strict_json(world: str) -> None:
    """A value such as NaN is no JSON, and strict parsers refuse it."""

    def no(word: str) -> Any:
        raise AssertionError(f"{word} is no JSON")

    deep: object = "end"
    for _ in range(400):
        deep = [deep]
    said: dict[str, tuple[object, object]] = {
        "numbers": ([nan, inf, -inf, 1.5], [None, None, None, 1.5]),
        "keys": ({1: "int", 2: b"x"}, {"1": "int", "2": {"base64": "eA=="}}),
        "equal keys": ({1: "int", "1": nan}, {"items": [[1, "int"], ["1", None]]}),
        "text": ("x\u2028y", "x\u2028y"),
    }
    with SyncNode("tcp://127.0.0.1:*") as node:
        with running(world, "sub", "room", "--id", "ann", "--json", "--seed", node.endpoint) as sub:
            ready(sub)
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


@net
def test_two_processes_share_the_work_of_a_queue(world: str) -> None:
    one = running(world, "sub", "room", "--queue", "workers", "--id", "ann")
    two = running(world, "sub", "room", "--queue", "workers", "--id", "bob")
    with one as ann, two as bob:
        done: list[str] = []

        def read(sub: Running) -> None:
            while line := sub.line():
                done.append(line)

        for sub in (ann, bob):
            ready(sub)
            threading.Thread(target=read, args=(sub,), daemon=True).start()
        text = "".join(f"job {n}\n" for n in range(40)).encode()
        said = run(world, "pub", "room", "--lines", stdin=text)
        assert (said.returncode, said.stderr) == (0, "")
        wait_until(lambda: len(done) >= 40, timeout=WITHIN_S, why=lambda: f"only {done}")
        assert sorted(done) == sorted(f"job {n}" for n in range(40))


@net
def test_watch_prints_joins_and_leaves(world: str) -> None:
    with running(world, "watch", "room", "--json", "--timeout", "0.1") as watch:
        assert watch.record() == {"event": "snapshot", "members": 0}
        with running(world, "sub", "room", "--id", "ann", "--name", "one") as sub:
            ready(sub)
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


@net
def test_watch_begins_with_a_snapshot(world: str) -> None:
    with running(world, "sub", "room", "--id", "ann", "--name", "one") as sub:
        ready(sub)
        with running(world, "watch", "room") as watch:
            assert [watch.line(), watch.line()] == ["= 1 member", "  room: ann on one"]


@net
def test_top_prints_plain_text(world: str) -> None:
    with running(world, "sub", "room", "--id", "ann", "--name", "one") as sub:
        ready(sub)
        with running(world, "top", "--every", "0.2") as top:
            assert top.line().startswith("1 other node, 1 channel, 1 membership, ")
            assert top.line() == ""
            assert top.line().startswith("NODE ")
            code, _, err = top.end()
            assert (code, err) == (130, "")


# -------------------------------------------------------------------- tcp, secrets, clusters


@net
def test_over_tcp_with_a_secret_from_a_file_or_the_environment(world: str) -> None:
    with Path(world, "secret").open("w") as file:
        file.write(f"{SECRET}\n")
        file.flush()
        join = ("--bind", "tcp://127.0.0.1:*", "--secret-file", file.name, "--cluster", "blue")
        with running(world, "node", "--json", *join) as node:
            seed = node.record()["endpoint"]
            assert seed.startswith("tcp://127.0.0.1:")
            ask = ("peers", "--seed", seed, "--cluster", "blue", "--json")
            (peer,) = records(run(world, *ask, CRDTPUBSUB_SECRET=SECRET))
            assert peer["endpoint"] == seed
            stranger = run(world, *ask, "--timeout", "1")
            assert (stranger.returncode, stranger.stdout) == (1, "")
            assert "doctor" in stranger.stderr
            assert SECRET not in stranger.stderr


@net
def test_cli_reads_lists_of_secrets_and_seeds_like_a_node(
    world: str,
) -> None:
    """`old,new` is two secrets, so that the commands work during a rotation."""
    with SyncNode("tcp://127.0.0.1:*", name="old", secret=SECRET) as node:
        env = {
            "CRDTPUBSUB_SECRET": f"{SECRET}, {'c2' * 32}",
            "CRDTPUBSUB_SEEDS": f"tcp://127.0.0.1:1, {node.endpoint}",
        }
        (peer,) = records(run(world, "peers", "--json", "--timeout", "20", stdin=b"", **env))
    assert (peer["name"], peer["linked"]) == ("old", True)


# -------------------------------------------------------------------- how they end


@net
def test_node_prints_peer_events_and_exits_on_sigterm(world: str) -> None:
    with running(world, "node", "--json", "--name", "seed") as node:
        started = node.record()
        assert (started["event"], started["name"]) == ("Started", "seed")
        assert run(world, "peers").returncode == 0
        assert [node.record()["event"], node.record()["event"]] == ["PeerUp", "PeerLeft"]
        assert node.end(signal.SIGTERM) == (0, "", "")


@net
@needs_unix("SIGHUP")
def test_closing_the_terminal_sends_a_goodbye(world: str) -> None:
    with running(world, "node", "--json") as node, running(world, "sub", "room") as sub:
        node.record()
        assert node.record()["event"] == "PeerUp"
        ready(sub)
        assert sub.end(signal.SIGHUP) == (0, "", "")
        assert node.record()["event"] == "PeerLeft"


@net
def test_ctrl_c_while_stdin_is_awaited(world: str) -> None:
    with running(world, "node", "--json") as node:
        node.record()
        with running(world, "sub", "room") as sub, running(world, "pub", "room", "--lines") as pub:
            ready(sub)
            assert pub.process.stdin is not None
            pub.process.stdin.write("first\n")
            pub.process.stdin.flush()
            assert sub.line() == "first"
            assert pub.end() == (130, "", "")


@net
def test_cli_fails_when_no_node_answers_in_time(world: str) -> None:
    done = run(world, "pub", "room", "hello", "--timeout", "0.5")
    assert (done.returncode, done.stdout) == (1, "")
    assert "no other node answered within 0.5 s" in done.stderr
    done = run(world, "sub", "room", "--timeout", "0.3")
    assert done.returncode == 1
    assert done.stderr.endswith("stopped after --timeout, 0.3 s\n")


@pytest.mark.parametrize(
    "arguments",
    [
        ["pub", "room", "x", "--seed", "nonsense"],
        ["pub", "room", "x", "--bind", "tcp://0.0.0.0:7400"],
        ["pub", "room", "{", "--parse"],
        ["pub", "room", "x", "--lines"],
        ["pub", "room", "x", "--secret-file", "/nowhere/at/all"],
        ["watch", "room", "--prefix", "r"],
        ["members", "a\x1bchannel", "--seed", "tcp://127.0.0.1:*"],
    ],
)
def test_cli_exits_with_2_on_invalid_arguments(
    arguments: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CRDTPUBSUB_SECRET", raising=False)
    assert main(arguments) == 2
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err.startswith(f"crdtpubsub: {arguments[0]}: ")


@pytest.mark.parametrize(
    "arguments", [["sub"], ["sub", "room", "--count", "0"], ["peers", "--timeout", "-1"],
                  ["pub", "room", "x", "--header", "novalue"]],
)  # fmt: skip
def test_wrong_options_exit_with_2(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as left:
        main(arguments)
    assert left.value.code == 2
    assert "usage: crdtpubsub" in capsys.readouterr().err


# -------------------------------------------------------------------- how it looks


def test_control_characters_are_escaped_for_terminals() -> None:
    assert output.printable("plain ünï") == "plain ünï"
    assert output.printable("\x1b[2J\n") == "\\x1b[2J\\n"
    assert output.printable({"k": b"\x00"}) == '{"k": {"base64": "AA=="}}'


def test_cli_help_names_the_variables_that_it_reads() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "crdtpubsub.cli", "pub", "--help"],
        check=True, capture_output=True, text=True,
    )  # fmt: skip
    assert "CRDTPUBSUB_SEEDS" in done.stdout


@net
def test_cli_sub_can_listen_without_being_online(world: str) -> None:
    with running(world, "sub", "room", "--unlisted") as sub:
        ready(sub)
        assert run(world, "members", "room", "--json").stdout == ""
        assert run(world, "pub", "room", "hello").stdout == "room: delivered to 1 client\n"
        assert sub.line() == "hello"
