"""`members --down` lists the members of a frozen node, or says that no node can."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._protocol.wire.limits import PAGE_ROWS_MAX
from crdtpubsub._runtime.operations.member_copies import PAGE_BYTES
from crdtpubsub._util import system
from tests.cli.helpers import WITHIN_S, records, run
from tests.support.brokers import KINDS, Broker
from tests.support.faults import paused_and_hidden
from tests.support.internals import core_of
from tests.support.systems import short_directory

pytestmark = pytest.mark.net

UNKNOWN = "does not answer, and no other node can list its members"


class Site:
    """A `healthy` node with the member bob, a `worker`, and the command's options."""

    def __init__(self, stack: ExitStack, world: str, transport: str) -> None:
        options: dict[str, Any] = {}
        self.world = world
        self.flags: list[str] = []
        if transport in KINDS:
            options = {"broker": stack.enter_context(Broker(transport)).url}
            self.flags = ["--broker", options["broker"]]
        elif transport == "tcp":
            options = {"bind": "tcp://127.0.0.1:*"}
        self.healthy = stack.enter_context(SyncNode(name="healthy", **options))
        if transport == "tcp":
            options["seeds"] = [self.healthy.endpoint]
            self.flags = ["--seed", self.healthy.endpoint]
        self.worker = stack.enter_context(SyncNode(name="worker", **options))
        self.bob = self.healthy.client("bob")
        self.bob.join("room")
        self.worker.met(timeout=WITHIN_S)

    def members(self, *flags: str) -> subprocess.CompletedProcess[str]:
        return run(self.world, "members", "room", "--down", *flags, *self.flags)

    def members_while_hidden(self, *flags: str) -> subprocess.CompletedProcess[str]:
        with paused_and_hidden(self.healthy, self.worker):
            return self.members(*flags)


@contextmanager
def site_of(transport: str) -> Iterator[Site]:
    with short_directory() as path, pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        for name in [name for name in os.environ if name.startswith("CRDTPUBSUB_")]:
            patch.delenv(name)
        patch.setenv(system.RUNTIME_VARIABLE, path)
        yield Site(stack, path, transport)


def ids(done: subprocess.CompletedProcess[str]) -> list[tuple[str, bool]]:
    assert done.returncode == 0, done
    return sorted((record["id"], record["down"]) for record in records(done))


@pytest.mark.parametrize(
    "transport",
    ["tcp", *[pytest.param(x, marks=pytest.mark.slow) for x in ("local", "redis", "nats")]],
)
def test_members_of_a_hidden_node_are_listed(transport: str) -> None:
    with site_of(transport) as site:
        site.worker.add_channel("room")
        site.worker.client("unseen").join("room", visible=False)
        site.worker.client("elsewhere").join("hall")
        site.worker.client("ann").join("room", meta={"seat": 3}, queue="cooks", wait="all")
        done = site.members_while_hidden("--json")
        assert (ids(done), done.stderr) == ([("ann", True), ("bob", False)], "")
        ann = {"channel": "room", "id": "ann", "node": site.worker.id, "name": "worker"}
        assert ann | {"group": "cooks", "meta": {"seat": 3}, "down": True} in records(done)


@pytest.mark.slow
@pytest.mark.parametrize("scope", ["default", "games"])
def test_members_of_a_node_that_no_peer_has_hidden_yet_are_listed(scope: str) -> None:
    with site_of("tcp") as site:
        healthy, worker = site.healthy, site.worker
        if scope == "games":
            healthy, worker = healthy.scope(scope), worker.scope(scope)
            site.bob.close()
            healthy.client("bob").join("room")
        worker.client("ann").join("room")
        healthy.wait_for("room", 2, timeout=WITHIN_S)
        with core_of(site.worker).lock:
            done = site.members("--scope", scope, "--timeout", "1")
        rows = [line.split() for line in done.stdout.splitlines()[1:]]
        assert sorted(rows) == [
            ["ann", "worker", site.worker.id[:8], "no"],
            ["bob", "healthy", site.healthy.id[:8], "yes"],
        ], done
        assert UNKNOWN not in done.stderr


@pytest.mark.slow
def test_long_lists_arrive_whole() -> None:
    with site_of("tcp") as site:
        expected = {f"c{n}": None for n in range(PAGE_ROWS_MAX + 1)}
        expected |= {f"m{n}": str(n) * 1000 for n in range(100, 100 + PAGE_BYTES // 1000)}
        for client, meta in expected.items():
            site.worker.client(client, max_pending=0).join("room", meta=meta)
        site.healthy.wait_for("room", len(expected) + 1, timeout=WITHIN_S)
        done = site.members_while_hidden("--json")
        assert {x["id"]: x["meta"] for x in records(done) if x["down"]} == expected
        assert (len(records(done)), done.stderr) == (len(expected) + 1, "")


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["full", "follower", "none"])
def test_sharded_members_are_listed_if_a_node_has_them(holder: str) -> None:
    with site_of("tcp") as site:
        games = site.healthy.scope("games", sharded=holder != "full")
        site.worker.scope("games", sharded=True).client("ann").join("room", wait="all")
        if holder != "none":
            games.wait_for("room", timeout=WITHIN_S)
        done = site.members_while_hidden("--json", "--scope", "games")
        assert ids(done) == ([] if holder == "none" else [("ann", True)])
        assert (UNKNOWN in done.stderr) == (holder == "none"), done
