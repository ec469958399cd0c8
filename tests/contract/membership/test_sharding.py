"""A sharded scope stores only the members of the channels that it follows. Delivery is the same.

Most other tests also run in a sharded scope. These show what differs, also beside full nodes.
"""

import gc
import tracemalloc
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import (
    Address,
    ClosedError,
    Config,
    ConfigError,
    Member,
    Node,
    NoMembersError,
    Outcome,
    QueueFullError,
    Receipt,
    SyncNode,
)
from tests.contract.helpers import CHAT, sharded
from tests.contract.membership.helpers import REMOVED, started
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, stalled
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, until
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


@async_test
async def test_messages_reach_members_on_all_nodes():
    async with sharded(4, full=1) as scopes:
        clients = [scope.client(f"client {n}") for n, scope in enumerate(scopes)]
        for client in clients[1:]:
            await client.join("room", wait="all", timeout=WAIT_S)
        for sender in scopes:
            receipt = await sender.publish("room", sender.node.name)
            assert receipt.members == 3
            confirmed = (await sender.publish("room", "sure", confirm=WAIT_S)).check()
            assert (confirmed.members, confirmed.complete) == (3, True)
        for client in clients[1:]:
            got = [(await message(client)).data for _ in range(8)]
            assert sorted(got) == ["n0", "n1", "n2", "n3", *["sure"] * 4]
        assert await scopes[0].publish("nobody", 1, confirm=WAIT_S) == Receipt(0, {})
        with pytest.raises(NoMembersError):
            (await scopes[0].publish("nobody", 1, confirm=WAIT_S)).check()


@async_test
async def test_members_of_other_nodes_are_removed_by_their_nodes():
    async with sharded(4, full=1) as (here, there, third, full):
        clients = [scope.client("ann") for scope in (here, there, third, full)]
        for client in clients:
            await client.join("room", wait="all", timeout=WAIT_S)
        assert await here.leave("room", clients[1].address)
        assert await clients[1].get(timeout=WAIT_S) == REMOVED
        assert not await here.leave("room", clients[1].address)
        await clients[1].join("room", wait="all", timeout=WAIT_S)
        assert await here.leave_many([("room", clients[1].address), ("room", clients[0])]) == 2
        assert await clients[1].get(timeout=WAIT_S) == REMOVED
        await clients[0].join("room")
        await clients[1].join("room", wait="all", timeout=WAIT_S)
        assert await here.del_channel("room") == 4
        for client in clients:
            assert await client.get(timeout=WAIT_S) == REMOVED
            assert client.pending == 0
        await until(lambda: not full.members("room"))  # or it could end the old membership below
        await here.join("room", clients[2].address, timeout=WAIT_S)
        assert clients[2].channels == ("room",)
        # A full node ends members everywhere, too.
        await full.wait_for("room", 1, timeout=WAIT_S)
        assert await full.del_channel("room") == 1
        assert await clients[2].get(timeout=WAIT_S) == REMOVED


@async_test
async def test_follower_knows_each_change_that_was_waited_for():
    async with sharded(2) as (here, there):
        for channel in map(str, range(10)):
            await there.wait_for(channel, 0, timeout=WAIT_S)
            async with here.client() as worker:
                await worker.join(channel, queue="workers", wait="all", timeout=WAIT_S)
                assert there.count(channel) == there.publish_nowait(channel, 1) == 1
                await worker.update(channel, meta=2)
                await here.synced(timeout=WAIT_S)
                assert there.members(channel)[0].meta == 2
            await here.synced(timeout=WAIT_S)
            assert there.count(channel) == 0


@pytest.mark.parametrize("members", [0, 1])
@async_test
async def test_del_channel_ends_the_add_channel_of_another_node(members):
    async with sharded(3, full=1) as (here, there, full):
        await there.add_channel("room")
        await there.join_many([("room", there.client()) for _ in range(members)])
        await there.synced(timeout=WAIT_S)
        assert await here.del_channel("room") == members
        assert there.local_channels() == ()
        await here.synced(timeout=WAIT_S)
        assert full.channels() == ()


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
async def test_watch_channels_raises_as_channels_does():
    async with nodes(1) as (node,):
        scope = node.scope("side", sharded=True)
        with pytest.raises(ConfigError) as expected:
            scope.channels("a")
        with pytest.raises(ConfigError) as raised:
            scope.watch_channels("a")
        assert str(raised.value) == str(expected.value)


@async_test
async def test_timeout_of_a_watch_includes_fetching_the_members():
    async with nodes(2, config=PATIENT) as (here, there):
        await there.scope("side", sharded=True).client().join("room")
        scope = here.scope("side", sharded=True)
        await there.synced(timeout=WAIT_S)
        await here.converged(timeout=WAIT_S)
        watch = scope.watch("room")
        with io_thread_busy(there), pytest.raises(TimeoutError, match="incomplete"):
            await watch.get(timeout=0.01)
        assert len((await watch.get(timeout=WAIT_S)).members) == 1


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


@async_test
async def test_only_the_messages_that_match_a_pattern_are_sent_to_its_node():
    async with sharded(2) as (here, there):
        async with there.subscribe(pattern="orders.*") as orders:
            confirmed = await here.publish("orders.new", 1, confirm=WAIT_S)
            assert confirmed.clients == {there.node.id: 1}
            await until(lambda: here.publish_nowait("other", 2) == 0)
            assert (await here.publish("orders.old", 3)).members == 1
            assert [(await message(orders.client)).data for _ in range(2)] == [1, 3]
        await until(lambda: here.publish_nowait("orders.new", 4) == 0)


@pytest.mark.slow
@async_test
async def test_nodes_with_a_running_chat_become_sharded_one_by_one():
    async def enter(number, *, sharded):
        seeds = [other.node.endpoint for other in scopes.values()]
        node = await stack.enter_async_context(Node("tcp://127.0.0.1:*", seeds=seeds))
        scopes[number] = node.scope(CHAT, sharded=sharded)
        readers[number] = await joined(scopes[number], f"reader{number}", "room")

    async def chat():
        for number, scope in scopes.items():
            (await scope.publish("room", number, confirm=WAIT_S)).check()
            for reader in scopes:
                assert (await message(readers[reader])).data == number

    scopes, readers = {}, {}
    async with AsyncExitStack() as stack:
        for number in range(3):
            await enter(number, sharded=False)
        for number in range(3):
            await scopes.pop(number).node.close()
            await chat()
            await enter(number, sharded=True)
            await chat()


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
