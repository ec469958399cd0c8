"""A sharded scope stores only the members of the channels that it follows. Delivery is the same.

Most other tests also run in a sharded scope. These show what differs, also beside full nodes.
"""

import gc
import tracemalloc

import pytest

from crdtpubsub import (
    Address,
    ClosedError,
    Config,
    ConfigError,
    Member,
    Outcome,
    QueueFullError,
    SyncNode,
)
from tests.contract.helpers import CHAT, sharded
from tests.contract.membership.helpers import started
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import WAIT_S, message, nodes, until
from tests.support.processes.remote import Remote

pytestmark = pytest.mark.net


@async_test
async def test_each_node_chooses_and_a_contradiction_is_refused():
    async with nodes(1) as (node,):
        chat = node.scope(CHAT, sharded=True)
        assert type(node.scope(CHAT)) is type(chat) is type(node.scope(CHAT, sharded=True))
        with pytest.raises(ConfigError, match="'chat' is sharded; close it first"):
            node.scope(CHAT, sharded=False)
        node.scope("games")
        with pytest.raises(ConfigError, match="'games' is not sharded; close it first"):
            node.scope("games", sharded=True)
        with pytest.raises(ConfigError, match="sharded must"):
            node.scope("other", sharded="yes")
        await chat.close()
        with pytest.raises(ClosedError):
            chat.local_channels()
        assert node.scope(CHAT).channels() == ()


@async_test
async def test_members_of_others_are_known_in_followed_channels_only():
    async with sharded(3, full=1) as (here, there, full):
        mine = here.client("mine")
        await mine.join("room")
        await there.client("theirs").join("room", meta={"x": 1})
        await full.client("third").join("room")
        assert [member.id for member in here.local_members("room")] == ["mine"]
        assert here.local_channels() == mine.channels == ("room",)
        for read in (here.members, here.count):
            with pytest.raises(ConfigError, match=r"wait_for\('room', 0\).*scope\.watch"):
                read("room")
        for refused in (here.channels, here.watch, lambda: here.watch(prefix="ro")):
            with pytest.raises(ConfigError, match="'chat' is sharded"):
                refused()
        with pytest.raises(ConfigError, match="replace must be False"):
            here.client("mine", replace=True)
        members = await here.wait_for("room", 3, timeout=WAIT_S)
        assert {member.id: member.meta for member in members} == {
            "mine": None,
            "theirs": {"x": 1},
            "third": None,
        }
        assert (here.members("room"), here.count("room")) == (members, 3)
        assert here.members("room") is here.members("room")
        await there.client("later").join("room")
        await until(lambda: here.count("room") == 4)
        assert len(here.members("room")) == 4
        assert await here.wait_for("nobody", 0, timeout=WAIT_S) == ()
        with pytest.raises(TimeoutError, match="has 0 members"):
            await here.wait_for("nobody", timeout=0.05)


@pytest.mark.parametrize("full", [0, 1, 2])
@async_test
async def test_pattern_is_no_member_of_the_channel_of_that_name(full):
    async with sharded(2, full=full) as scopes:
        subscriptions = [await scope.subscribe(pattern="room.*", id="ann") for scope in scopes]
        for ender, other in (scopes, scopes[::-1]):
            await other.client().join("room.*", wait="all", timeout=WAIT_S)
            assert await ender.del_channel("room.*") == 1
            assert not await ender.leave("room.*", Address(other.node.id, "ann"))
            for scope in scopes:
                stale = Member("room.*", "ann", scope.node.id)
                assert (await ender.send(stale, 1, confirm=WAIT_S)).members == 0
            await ender.synced(timeout=WAIT_S)
        for subscription in subscriptions:
            assert (subscription.client.channels, subscription.client.pending) == (("room.*",), 0)
            with pytest.raises(ConfigError, match="cannot join a channel of the same name"):
                await subscription.client.join("room.*")
            await subscription.close()


@async_test
async def test_publish_nowait_raises_until_the_workers_are_known():
    async with sharded(3) as (here, *others):
        workers = [scope.client() for scope in others]
        for worker in workers:
            await worker.join("work", queue="workers", wait="all", timeout=WAIT_S)
        async with stalled(others[0].node):
            with pytest.raises(QueueFullError, match="try again, or use publish"):
                here.publish_nowait("work", 0)
        for number in range(10):
            receipt = await here.publish("work", number)
            assert (receipt.members, dict(receipt.groups)) == (1, {"workers": Outcome.QUEUED})
        assert here.publish_nowait("work", 10) == 1
        await here.node.flush()
        assert sorted(worker.pending for worker in workers) == [5, 6]


@pytest.mark.parametrize("owner_sharded", [True, False])
@async_test
async def test_first_publication_after_opening_reaches_queue_groups(owner_sharded):
    async with nodes(2, config=Config(publish_wait_max_s=WAIT_S)) as (a, b):
        worker = b.scope(CHAT, sharded=owner_sharded).client("worker")
        await worker.join("work", queue="workers")
        await a.met(1, timeout=WAIT_S)  # it now knows that the peer has that scope
        async with stalled(b):  # no marks arrive before the publication starts
            publishing = await started(a.scope(CHAT, sharded=True).publish("work", 1))
        assert dict((await publishing).groups) == {"workers": Outcome.QUEUED}
        assert (await message(worker)).data == 1


# ---------------------------------------------------------------- a crowd in another process

CROWD = (
    "chat.join_many((f'room {{n}}', client)"
    " for client in [chat.client(max_pending=0) for _ in range({})] for n in range({}))"
)


def add_crowd(process, seed, *, channels, clients):
    """Start a node whose `clients` clients are each in `channels` channels."""
    process.start(seeds=[seed.endpoint])
    assert process.ask("bool(chat := node.scope('chat', sharded=True))")
    assert process.ask("len(node.met(1, timeout=30))") == 1
    assert process.ask(CROWD.format(clients, channels)) == channels * clients
    process.run("chat.synced(timeout=30)")


@pytest.mark.slow
def test_remote_members_use_little_memory_and_disappear_with_a_killed_node():
    with SyncNode("tcp://127.0.0.1:*") as node, Remote("crowd") as process:
        chat = node.scope(CHAT, sharded=True)
        tracemalloc.start()
        try:
            add_crowd(process, node, channels=20, clients=1000)
            gc.collect()
            used_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert used_bytes < 10 * 20 * 1000
        watch = chat.watch("room 0")
        members = watch.get(timeout=WAIT_S).members
        assert len(members) == 1000
        process.kill()
        assert set(watch.get(timeout=WAIT_S).left) == set(members)
        assert chat.count("room 0") == 0
        assert chat.publish("room 0", "nobody", confirm=WAIT_S).members == 0
