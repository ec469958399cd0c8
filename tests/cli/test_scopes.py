"""`--scope` selects a scope in every command that takes or lists channels, sharded or not."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import SyncNode
from tests.cli.helpers import WITHIN_S, records, run, running, subscriber

pytestmark = pytest.mark.net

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


@pytest.mark.parametrize("what", [("room",), ("--prefix", "")])
def test_watch_follows_the_scope(world, ann, what):
    with running(world, "watch", *what, "--json", *GAMES) as watch:
        assert watch.record() == {"event": "snapshot", "members": 1}
        assert watch.record()["id"] == "ann"
        ann.close()
        assert watch.record()["event"] == "left"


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
