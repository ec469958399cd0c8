"""No command prints a name as it is, if the name could reverse or split a line."""

import pytest

from crdtpubsub import SyncNode
from tests.cli.helpers import run, running

pytestmark = pytest.mark.net

NAME = "ann\u202e\u2028bob"
ESCAPED = r"ann\u202e\u2028bob"


@pytest.fixture(autouse=True)
def _member():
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
def test_result_has_escaped_names(world, command):
    done = run(world, *command, "--timeout", "30")
    assert ESCAPED in done.stdout
    assert (done.stdout + done.stderr).replace("\n", "").isprintable()


def test_watch_escapes_channel_id_node_group_and_metadata(world):
    with running(world, "watch", "--timeout", "30", PYTHONUTF8="1") as watch:
        assert watch.line() == "= 1 member"
        assert watch.line() == "  _: _ on _  [_]  _".replace("_", ESCAPED)


def test_node_escapes_its_own_name_and_those_in_events(world):
    with running(world, "node", "--name", f"{NAME}2", PYTHONUTF8="1") as node:
        assert node.line().startswith(f"node {ESCAPED}2 (")
        assert f" name={ESCAPED} " in node.line()
