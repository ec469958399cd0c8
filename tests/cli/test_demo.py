"""`crdtpubsub demo` with real processes, including runs that fail."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from itertools import chain
from pathlib import Path

import pytest

from crdtpubsub import Node
from crdtpubsub.cli.demo import narrator as demo_narrator
from crdtpubsub.cli.demo import process
from crdtpubsub.cli.demo.proxy import HOST, ProxyNetwork
from tests.cli.helpers import GONE_WITHIN_S, UNUSABLE_SETTINGS, wait_gone
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT
from tests.support.systems import WINDOWS, needs_unix, runs

DEMO = ("-W", "error", "-m", "crdtpubsub.cli", "demo")
PLAIN = (sys.executable, *DEMO)
# At twice the cost. Under Wine, the debug mode of asyncio makes the proxies too slow for links.
STRICT = PLAIN if WINDOWS else (sys.executable, "-X", "dev", *DEMO)
STEPS = [
    "start", "discover", "join", "publish", "delete", "kill", "restart", "cut", "heal", "agree",
    "leave", "summary",
]  # fmt: skip

net = pytest.mark.net


def run_demo(command, **env):
    done = subprocess.run(
        [*command, "--json"],
        cwd=ROOT, env={**os.environ, **env}, capture_output=True, text=True, timeout=100,
        check=False,
    )  # fmt: skip
    return done.returncode, [json.loads(line) for line in done.stdout.splitlines()], done.stderr


@contextmanager
def demo_after(step):
    """Run a demo until it reports this step; provide it and the pids of its nodes."""
    with subprocess.Popen(
        [*PLAIN, "--json"], cwd=ROOT, text=True, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as demo:  # fmt: skip
        try:
            pids = []
            for line in demo.stdout:
                record = json.loads(line)
                assert record["ok"], line
                pids += record.get("pids", {}).values()
                if record["step"] == step:
                    break
            yield demo, pids
        finally:
            demo.kill()


# -------------------------------------------------------------------- the whole of it


@pytest.mark.slow
@net
def test_demo_passes_every_step():
    code, records, stderr = run_demo(STRICT, **UNUSABLE_SETTINGS)
    *steps, summary = records
    assert (code, stderr) == (0, ""), f"{steps[-1]}\n{stderr}"
    assert [record["step"] for record in records] == STEPS
    assert all(record["ok"] for record in records)
    by_name = {record["step"]: record for record in steps}

    assert len(set(by_name["start"]["pids"].values())) == 5
    joined = by_name["join"]["views"]
    assert len(joined) == 5
    assert all(view == joined["athens"] for view in joined.values())
    assert len(joined["athens"]["lobby"]) == 5
    assert by_name["delete"]["survived"] == ["eli@essen"]
    assert by_name["delete"]["ended"] == by_name["delete"]["exits"] == 4
    assert set(by_name["kill"]["vanished_ms"]) == {"athens", "berlin", "delhi", "essen"}
    assert "cairo" not in json.dumps(by_name["kill"]["views"])
    assert by_name["restart"]["another_life"]
    assert by_name["restart"]["ghosts"] == []
    cut = by_name["cut"]["views"]
    assert cut["athens"]["lobby"] == ["ann@athens", "bob@berlin", "cat@cairo", "nia@cairo"]
    assert cut["essen"]["lobby"] == ["dan@delhi", "eve@essen", "noa@essen"]
    healed = by_name["heal"]["views"]
    assert all(view == healed["athens"] for view in healed.values())
    assert {"nia@cairo", "noa@essen"} <= set(healed["athens"]["lobby"])
    assert by_name["heal"]["held"] == 7, "one message from each side to each member of the other"
    assert set(by_name["leave"]["exit_codes"].values()) == {0}

    told = {key: summary[key] for key in ("converged", "nodes", "processes", "lost", "duplicated")}
    assert told == {"converged": True, "nodes": 5, "processes": 6, "lost": 0, "duplicated": 0}
    assert summary["delivered"] == summary["expected"] > 400
    assert summary["exits"] == summary["exits_expected"] == 4
    assert summary["ghosts"] == 0
    wait_gone(list(by_name["start"]["pids"].values()))


@pytest.mark.nightly
@net
@pytest.mark.parametrize(
    ("fault", "failed_step", "wrong"),
    [
        ("berlin:lose-message", "publish", {"lost": 1}),
        ("delhi:repeat-exit", None, {"exits": 6, "exits_expected": 4, "lost": 0}),
        ("essen:hide-member", "join", {"converged": False}),
        ("athens:die", "delete", {"converged": False}),
    ],
)
def test_the_demo_fails_when_a_node_reports_something_else(fault, failed_step, wrong):
    # Where every step but the last goes well, patience costs nothing; a busy machine needs it.
    patience_s = "8" if failed_step else "30"
    code, records, stderr = run_demo(
        PLAIN, CRDTPUBSUB_DEMO_FAULT=fault, CRDTPUBSUB_DEMO_PATIENCE_S=patience_s
    )
    assert (code, stderr) == (1, "")
    *steps, summary = records
    assert [record["step"] for record in steps if not record["ok"]] == (
        [] if failed_step is None else [failed_step]
    ), records
    assert not summary["ok"]
    assert summary["problems"]
    assert {key: summary[key] for key in wrong} == wrong


# -------------------------------------------------------------------- how it ends early


@pytest.mark.nightly
@net
@pytest.mark.parametrize("step", ["start", "kill"])
@needs_unix("killpg")
def test_ctrl_c_exits_silently(step):
    with demo_after(step) as (demo, pids):
        os.killpg(demo.pid, signal.SIGINT)
        _, stderr = demo.communicate(timeout=GONE_WITHIN_S)
        assert (demo.returncode, stderr) == (130, "")
        assert not [pid for pid in pids if runs(pid)]


@pytest.mark.slow
@net
@async_test
async def test_demo_does_not_join_a_node_that_has_taken_the_port_of_its_seed(monkeypatch):
    cluster = process.DemoCluster()
    async with Node("tcp://127.0.0.1:*", cluster=cluster.name, insecure=True) as stranger:
        ports = chain([int(stranger.endpoint.rpartition(":")[2])], iter(free_port, None))
        monkeypatch.setattr(process, "_free_port", partial(next, ports))
        try:
            seed, other = await cluster.add("seed"), await cluster.add("other")
            await asyncio.gather(
                seed.start(seeds=[], config={}), other.start(seeds=[seed.proxy.endpoint], config={})
            )
            await cluster.until(lambda: cluster.linked("other") == {"seed"}, within_s=20)
            assert not stranger.peers()
        finally:
            await cluster.close()


@pytest.mark.slow
@net
@async_test
async def test_only_the_private_cluster_name_admits_a_node_to_the_demo():
    cluster = process.DemoCluster()
    try:
        seed = await cluster.add("seed")
        await seed.start(seeds=[], config={})
        if sys.platform == "linux":
            arguments = await asyncio.to_thread(Path(f"/proc/{seed.pid}/cmdline").read_text)
            assert cluster.name not in arguments
        dial = partial(Node, "tcp://127.0.0.1:*", seeds=[seed.proxy.endpoint], insecure=True)
        async with dial() as stranger, dial(cluster=cluster.name) as invited:
            await cluster.until(lambda: invited.id in seed.peers, within_s=20)
            assert ([*seed.peers], stranger.peers()) == ([invited.id], ())
    finally:
        await cluster.close()
    assert process.DemoCluster().name != cluster.name


@pytest.mark.slow
@net
def test_no_node_outlives_a_demo_that_was_killed():
    with demo_after("start") as (demo, pids):
        assert len(pids) == 5
        demo.kill()
        demo.wait()
        wait_gone(pids)


@net
@pytest.mark.nightly
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_demo_is_quiet_when_its_reader_closes_the_pipe(options):
    with subprocess.Popen(
        [*PLAIN, *options], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as demo:
        demo.stdout.readline()
        demo.stdout.close()  # as `| head -1` does
        assert demo.stderr.read() == b""
        assert demo.wait() == 1


# -------------------------------------------------------------------- how it looks


def narrate_sample(narrator):
    narrator.begin("They meet")
    narrator.say("athens sees berlin", ms=3.14)
    narrator.view("athens", {"news": ["ann@athens", "bob@berlin", "cat@ghost-12"]}, ms=1234.5)
    narrator.end({"step": "meet", "ok": True, "took_ms": 7})
    narrator.end({"step": "fail", "ok": False, "error": "not seen", "expected": 1, "seen": 2})


def test_demo_text_in_a_pipe(capsys):
    narrate_sample(demo_narrator.StoryNarrator(["athens", "berlin"]))
    assert capsys.readouterr().out.splitlines() == [
        "",
        " 1  They meet",
        "      3.1 ms  athens sees berlin",
        "    1,234 ms  athens  news: ann bob cat",
        "           ✓  7 ms",
        "           ✗  not seen",
        "    expected  1",
        "        seen  2",
    ]


# -------------------------------------------------------------------- its proxies


def _read(dialler):
    if not dialler.recv(1):
        raise EOFError


@needs_unix("way to stop accepting on an open listener")
@pytest.mark.parametrize("turns", range(5))
@async_test
async def test_connection_that_arrives_just_before_refuse_is_not_leaked(turns):
    proxy = await ProxyNetwork().add("node")
    with socket.create_connection((HOST, proxy.port), timeout=WAIT_S) as dialler:
        for _ in range(turns):  # asyncio sets up a connection in several turns
            await asyncio.sleep(0)
        await proxy.refuse()
        await proxy.close()
        with pytest.raises((ConnectionResetError, EOFError)):
            await asyncio.to_thread(_read, dialler)
