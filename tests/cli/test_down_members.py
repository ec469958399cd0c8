"""`members --down` lists the members of a frozen node, or says that no node can."""

from contextlib import ExitStack

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._protocol.wire.limits import PAGE_ROWS_MAX
from crdtpubsub._runtime.operations.member_copies import PAGE_BYTES
from tests.cli.helpers import WITHIN_S, records, run, start_first_node
from tests.support.faults import paused_and_hidden
from tests.support.internals import core_of

pytestmark = pytest.mark.net

UNKNOWN = "does not answer, and no other node can list its members"


class Site:
    """A `healthy` node with the member bob, a `worker`, and the command's options."""

    def __init__(self, stack, world, transport):
        self.world = world
        self.healthy, options, self.flags = start_first_node(stack, transport, "healthy")
        self.worker = stack.enter_context(SyncNode(name="worker", **options))
        self.bob = self.healthy.client("bob")
        self.bob.join("room")
        self.worker.met(timeout=WITHIN_S)

    def members(self, *flags):
        return run(self.world, "members", "room", "--down", *flags, *self.flags)

    def members_while_hidden(self, *flags):
        with paused_and_hidden(self.healthy, self.worker):
            return self.members(*flags)


@pytest.fixture
def site(request, world):
    with ExitStack() as stack:
        yield Site(stack, world, getattr(request, "param", "tcp"))


def ids(done):
    assert done.returncode == 0, done
    return sorted((record["id"], record["down"]) for record in records(done))


@pytest.mark.parametrize("site", ["tcp", "local", "nats"], indirect=True)
def test_members_of_a_hidden_node_are_listed(site):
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
def test_members_of_a_node_that_no_peer_has_hidden_yet_are_listed(site, scope):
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
def test_long_lists_arrive_whole(site):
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
def test_sharded_members_are_listed_if_a_node_has_them(site, holder):
    games = site.healthy.scope("games", sharded=holder != "full")
    site.worker.scope("games", sharded=True).client("ann").join("room", wait="all")
    with ExitStack() as stack:
        if holder != "none":
            stack.enter_context(games.watch("room"))  # or a sharded node would forget the list
            games.wait_for("room", timeout=WITHIN_S)
        done = site.members_while_hidden("--json", "--scope", "games")
    assert ids(done) == ([] if holder == "none" else [("ann", True)])
    assert (UNKNOWN in done.stderr) == (holder == "none"), done
