"""The service registry, in real processes that are started as its page says."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import pytest

from crdtpubsub import Member, RemoteError, SyncNode
from examples.registry import store
from examples.registry.admin import announce
from examples.registry.discovery import UnavailableError, call, instances
from examples.registry.settings import LiveSettings
from tests.project.pages import ROOT, programs, snippets
from tests.support.processes.cluster import suspend
from tests.support.waiting import wait_until

PAGE: Final = "examples/registry/README.md"
WAIT_S: Final = 60.0

pytestmark = pytest.mark.net


class Fleet:
    """The processes of a test, and a node that observes them."""

    def __init__(self, node: SyncNode) -> None:
        self.node = node
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, command: str, **options: Any) -> subprocess.Popen[str]:
        arguments = [sys.executable, "-m", *shlex.split(command.removeprefix("python -m "))]
        process = subprocess.Popen(arguments, cwd=ROOT, text=True, process_group=0, **options)
        self.processes.append(process)
        return process

    def start_workers(self, count: int) -> list[Member]:
        self.start(f"examples.registry.worker --processes {count}")
        return self.wait_for("greeter", count)

    def wait_for(self, channel: str, count: int) -> list[Member]:
        wait_until(lambda: self.node.count(channel) == count, timeout=WAIT_S)
        return list(self.node.members(channel))

    def admin(self, arguments: str) -> subprocess.CompletedProcess[str]:
        command = f"examples.registry.admin {arguments}"
        process = self.start(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        out, err = process.communicate(timeout=WAIT_S)
        return subprocess.CompletedProcess(command, process.returncode, out, err)

    def requests_sent(self) -> int:
        return self.node.stats().counters.get("requests", 0)

    def ask(self, member: Member, user: object = "Ann") -> object:
        return self.node.request(member, user, timeout=WAIT_S).data

    def call(self, user: str = "Ann") -> object:
        return call(self.node, "greeter", "1", user, WAIT_S)


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    monkeypatch.setenv("DATABASE", str(tmp_path / "registry.db"))
    with SyncNode.from_env() as node:
        fleet = Fleet(node)
        yield fleet
        for process in fleet.processes:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.communicate()


def pid_of(member: Member) -> int:
    return int(member.id.rpartition("-")[2])


def without_pids(lines: str) -> list[str]:
    return sorted(re.sub(r"-\d+", "", lines).splitlines())


def get_greeting(port: int) -> object:
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", "/greet/Ann")
        return json.load(connection.getresponse())


def test_page_shows_the_code_of_the_example() -> None:
    assert [*programs(PAGE)] == ["worker.py"]
    for name, excerpt in programs(PAGE).items():
        assert excerpt in (ROOT / "examples/registry" / name).read_text("utf-8")


@pytest.mark.slow
def test_commands_of_the_page_and_a_gunicorn_reload(fleet: Fleet) -> None:
    pytest.importorskip("flask")
    pytest.importorskip("gunicorn")
    *workers, web = re.findall(r"(.*) &", snippets(PAGE, "sh")[0])
    _, listed, applied, greeting = re.split(r"\$ .*\n", snippets(PAGE, "console")[0])
    for command in workers:
        fleet.start(command)
    fleet.wait_for("greeter", 3)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        descriptor = listener.fileno()
        gunicorn = fleet.start(f"{web} --bind fd://{descriptor}", pass_fds=[descriptor])
    old_ids = {member.id for member in fleet.wait_for("config", 5) if "web" in member.meta["name"]}

    assert without_pids(fleet.admin("list").stdout) == without_pids(listed)
    assert get_greeting(port) == {"text": "Hello, Ann", "version": "1"}
    change = fleet.admin(f"set version 2 --timeout {WAIT_S}")
    assert (change.returncode, without_pids(change.stdout)) == (0, without_pids(applied))
    assert get_greeting(port) == json.loads(greeting)

    def is_reloaded() -> bool:
        assert get_greeting(port) == json.loads(greeting)
        ids = {member.id for member in fleet.node.members("config")}
        return len(ids) == 5 and ids.isdisjoint(old_ids)

    gunicorn.send_signal(signal.SIGHUP)
    wait_until(is_reloaded, timeout=WAIT_S)
    assert get_greeting(port) == json.loads(greeting)
    assert announce(fleet.node, store.save("version", "3"), WAIT_S)
    assert get_greeting(port) == {"error": "no instance of greeter version 3 replied"}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_late_starter_has_the_settings_and_drains_under_load(fleet: Fleet, method: str) -> None:
    store.save("greeting", "Hi")
    parent = fleet.start(f"examples.registry.worker --processes 1 --start-method {method}")
    [worker] = fleet.wait_for("greeter", 1)
    fleet.node.publish("greeter", "not a request")
    with pytest.raises(RemoteError, match="user must be a string"):
        fleet.ask(worker, 7)

    sent = fleet.requests_sent()
    with ThreadPoolExecutor(10) as pool:
        replies = [pool.submit(fleet.ask, worker) for _ in range(10)]  # no failover hides a loss
        wait_until(lambda: fleet.requests_sent() == sent + 10, timeout=WAIT_S)
        # A draining node refuses the requests that are still in flight.
        assert fleet.node.publish("greeter", "behind the requests", confirm=WAIT_S).complete
        parent.terminate()
    assert [reply.result() for reply in replies] == ["Hi, Ann"] * 10
    assert parent.wait(WAIT_S) == 0
    fleet.wait_for("greeter", 0)


@pytest.mark.slow
def test_calls_fail_over_from_a_killed_worker(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    victim, _ = fleet.start_workers(2)
    suspend(pid_of(victim))  # it keeps the load 0, and answers no request before its death
    with ThreadPoolExecutor(24) as pool:
        replies = [pool.submit(fleet.call) for _ in range(24)]
        wait_until(lambda: fleet.requests_sent() >= 24, timeout=WAIT_S)
        os.kill(pid_of(victim), signal.SIGKILL)
    assert [reply.result() for reply in replies] == ["Hello, Ann"] * 24
    assert f"{victim.id} failed" in caplog.text
    fleet.wait_for("greeter", 1)


@pytest.mark.slow
def test_frozen_worker_is_reported_and_reloads_after_the_gap(fleet: Fleet) -> None:
    frozen, healthy = fleet.start_workers(2)
    suspend(pid_of(frozen))
    with ThreadPoolExecutor() as pool:
        listed, change = pool.map(fleet.admin, ["list", "set greeting Hi --timeout 2"])
    assert frozen.id not in listed.stdout
    assert str(pid_of(frozen)) in listed.stderr
    assert change.returncode == 1
    assert "unknown processes: not confirmed: " in change.stdout
    assert f"{frozen.id}: applied" not in change.stdout

    assert fleet.wait_for("greeter", 1)[0].id == healthy.id
    assert not announce(fleet.node, 1, WAIT_S)  # a hidden member is reported, but not asked
    os.kill(pid_of(frozen), signal.SIGCONT)
    fleet.wait_for("greeter", 2)
    wait_until(lambda: fleet.ask(frozen) == "Hi, Ann", timeout=WAIT_S)


@pytest.mark.slow
def test_concurrent_admins_keep_both_changes(fleet: Fleet) -> None:
    settings = LiveSettings(fleet.node, "test")
    commands = [f"set {change} --timeout {WAIT_S}" for change in ("greeting Hi", "version 2")]
    with ThreadPoolExecutor() as pool:
        assert [change.returncode for change in pool.map(fleet.admin, commands)] == [0, 0]
    assert settings.current == store.Settings(2, {"greeting": "Hi", "version": "2"})


@pytest.mark.slow
def test_members_without_metadata_are_ignored(
    fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet.start("crdtpubsub sub greeter config", stdout=subprocess.DEVNULL)
    fleet.wait_for("greeter", 1)
    fleet.wait_for("config", 1)
    fleet.node.met(timeout=WAIT_S)
    assert instances(fleet.node, "greeter") == []
    announce(fleet.node, 1, 0.2)
    assert capsys.readouterr().out == ""


def test_instances_of_the_version_are_tried_in_order_of_load(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    hung = [
        fleet.node.subscribe("greeter", id=name, meta={"version": version, "load": load})
        for name, version, load in [("a", "1", 5), ("b", "2", 0), ("c", "1", 1), ("d", "1", 3)]
    ]
    with pytest.raises(UnavailableError):
        call(fleet.node, "greeter", "1", "Ann", 0.01)
    assert re.findall(r" (\w) failed: ", caplog.text) == ["c", "d", "a"]
    for subscription in hung:
        subscription.close()


def test_failed_reload_is_reported_and_can_be_repeated(
    fleet: Fleet, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    LiveSettings(fleet.node, "test")
    revision = store.save("greeting", "Hi")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DATABASE", str(tmp_path / "missing/registry.db"))
        assert not announce(fleet.node, revision, WAIT_S)
    assert announce(fleet.node, revision, WAIT_S)
    assert capsys.readouterr().out == "test: still at revision 0\ntest: applied revision 1\n"
