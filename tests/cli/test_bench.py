"""`crdtpubsub bench`: two real processes, every message counted."""

import json
import subprocess

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.cli.__main__ import main
from tests.cli.helpers import ROOT, UNUSABLE_SETTINGS, run_process
from tests.support.forking import python

pytestmark = pytest.mark.net


@pytest.mark.slow
def test_every_message_is_counted(tmp_path, capsys):
    file = tmp_path / "bench.json"
    assert (
        main(["bench", "--messages", "2000", "--size", "64", "--json", "--output", str(file)]) == 0
    )
    said = json.loads(capsys.readouterr().out)
    assert json.loads(file.read_text("utf-8")) == said
    assert said.pop("seconds") > 0
    assert said.pop("bytes_per_s") >= said.pop("messages_per_s") > 0
    assert said == {
        "messages": 2000, "size_bytes": 64, "lost": 0, "refused": 0, "disordered": 0,
    }  # fmt: skip


def test_output_needs_a_directory(tmp_path, capsys):
    assert main(["bench", "--output", str(tmp_path / "nowhere" / "bench.json")]) == 2
    assert "the directory of --output" in capsys.readouterr().err


@pytest.mark.slow
def test_bench_prints_one_line(world):
    done = run_process(world, "bench", "--messages", "500", **UNUSABLE_SETTINGS)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("500 messages of 128 B from one process to another: ")
    assert done.stdout.endswith(", 0 lost\n")
    assert "msgs/sec" in done.stdout


IMPATIENT_RECEIVER = """
import runpy
from crdtpubsub import Subscription

async def get(messages, *, timeout, get=Subscription.get):
    return await get(messages, timeout=timeout if messages.client.node.peers() else 0)

Subscription.get = get
runpy.run_module("crdtpubsub.cli.bench_child", run_name="__main__")
"""


def test_slow_start_of_the_sender_is_no_loss():
    """Any read of this receiver times out until the sender has connected."""
    command = [*python(), "-c", IMPATIENT_RECEIVER, '{"cluster": "bench", "messages": 1}']
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, **pipes) as receiver:
        reports = map(json.loads, receiver.stdout)
        with SyncNode(seeds=[next(reports)["endpoint"]], cluster="bench") as sender:
            sender.publish("bench", bytes(8))
            assert next(reports)["received"] == 1
