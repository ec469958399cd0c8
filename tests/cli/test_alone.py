"""The commands say when they have reached no other node."""

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.cli import sub
from tests.cli.helpers import WITHIN_S, records, run, running
from tests.support.ports import free_port

pytestmark = pytest.mark.net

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


def test_top_without_seeds_shows_the_empty_cluster_and_says_so(world):
    done = run(world, *TOP, "--json", "--count", "1")
    (sample,) = records(done)
    assert (done.returncode, sample["nodes"], sample["busiest"]) == (0, [], [])
    assert sample["observers"] == 1
    assert done.stderr.startswith(ALONE)
    assert "\nno other node answers; " in run(world, *TOP, "--count", "1").stdout


@pytest.mark.parametrize("command", [TOP, ("watch", "--timeout", "0.1")], ids=["top", "watch"])
def test_command_warns_of_a_silent_seed_and_keeps_running(world, command):
    seed = f"tcp://127.0.0.1:{free_port()}"
    with running(world, *command, "--seed", seed, "--json") as process:
        assert process.process.stderr.readline().startswith(f"{ALONE}run `crdtpubsub doctor`")
        with SyncNode(seed) as node, node.subscribe("room"):
            while "room" not in str(process.record()):
                pass


@pytest.mark.parametrize("timeout_s", ["0.1", "0.5"])
def test_sub_warns_once(world, monkeypatch, timeout_s):
    monkeypatch.setattr(sub, "TIMEOUT_S", 0.1)
    assert run(world, "sub", "room", "--timeout", timeout_s).stderr.count(ALONE) == 1


@pytest.mark.nightly
def test_sub_without_a_timeout_warns_unless_a_publisher_has_come_and_gone(world):
    with SyncNode() as node, running(world, "sub", "room") as visited:
        visited.word()
        node.wait_for("room", timeout=WITHIN_S)
        node.publish("room", "hello")
        node.close()
        with running(world, "sub", "room", "--cluster", "other") as alone:
            alone.word()
            assert "no other node has answered in the first 5 s" in alone.process.stderr.readline()
        visited.process.kill()
        assert (visited.line(), visited.process.stderr.read()) == ("hello", "")
