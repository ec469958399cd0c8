"""`CRDTPUBSUB_STATE_DIR`: of the commands, only `node` saves lasting channels there."""

import signal

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._runtime.storage.database import FILE_NAME
from tests.cli.helpers import WITHIN_S, records, run, run_process, running

pytestmark = pytest.mark.net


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


@pytest.mark.slow
def test_other_commands_create_nothing(world, tmp_path):
    state, top = tmp_path / "state", "top --count 1 --every 0.1"
    with SyncNode() as node, node.subscribe("room"):
        node.add_channel("chess", outlives_node=True)
        for command in ("channels", "peers", "members room", "pub room hello", "doctor", top):
            done = run(world, *command.split(), CRDTPUBSUB_STATE_DIR=str(state))
            assert (done.returncode, state.exists()) == (0, False), done


def test_node_names_a_damaged_file_and_leaves_it_alone(world, tmp_path):
    path = tmp_path / FILE_NAME
    path.write_text("chess\n" * 100)
    done = run_process(world, "node", CRDTPUBSUB_STATE_DIR=str(tmp_path))
    assert (done.returncode, done.stdout) == (1, "")
    (message,) = done.stderr.splitlines()
    assert message.startswith(f"crdtpubsub: node: cannot use {path}")
    assert "restore it from a backup" in message
    assert path.read_text() == "chess\n" * 100
