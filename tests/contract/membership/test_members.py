"""A channel exists while it is declared or has members. Each member has its own metadata."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from crdtpubsub import (
    ClosedError,
    ConfigError,
    NameShared,
    Node,
    PayloadError,
    PayloadTooLargeError,
    SyncNode,
)
from tests.contract.membership.helpers import REMOVED, begun, follow, unsharded
from tests.contract.watching import change
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, until, wait_until

pytestmark = pytest.mark.net


@async_test
async def test_client_id_is_unique_only_on_its_node(setup):
    async with setup.scopes(2) as (a, b):
        client = a.client("c")
        with pytest.raises(ConfigError, match="must be unique on this node"):
            a.client("c")
        twin = b.client("c")  # another node, another member
        await client.join("room")
        await twin.join("room")
        assert len(await a.wait_for("room", 2, timeout=WAIT_S)) == 2
        for call in (b.join("room", client), b.leave("room", client)):
            with pytest.raises(ConfigError, match="is on node 'n0'"):
                await call
        assert a.client().id != a.client().id


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"overflow": "explode"}, "drop_oldest"),
        ({"max_pending": -1}, "at least 0"),
        ({"max_pending_bytes": 0}, "max_pending_bytes"),
        ({"replace": 1}, "replace must be True or False, got 1"),
    ],
)
@async_test
async def test_invalid_option_of_a_client_is_rejected(options, text):
    async with Node() as node:
        with pytest.raises(ConfigError, match=text):
            node.client(**options)


@async_test
async def test_two_nodes_with_one_name_are_reported_and_keep_their_own_members(setup):
    async with setup.node(name="web") as one, asyncio.timeout(2 * WAIT_S):
        events = one.events()
        async with setup.node(one, name="web") as other:
            while not isinstance(notice := await anext(events), NameShared):
                pass
            assert (notice.node, notice.about) == (other.id, f"node {one.id} is also named web")
            for node in (one, other):
                await node.client("ann").join("room")
            assert len(await one.wait_for("room", 2)) == 2


@async_test
async def test_closed_client_does_not_report_the_channels_of_its_successor():
    async with Node() as node:
        old = node.client("ann")
        await old.close()
        new = node.client("ann")
        await new.join("room")
        assert (old.channels, new.channels) == ((), ("room",))


@unsharded
@async_test
async def test_stats_and_peers_describe_the_cluster(setup):
    async with setup.scopes(2) as (a, b):
        (peer,) = a.node.peers()
        assert (peer.node, peer.name, peer.endpoint) == (b.node.id, "n1", b.node.endpoint)
        assert (peer.state, peer.linked) == ("alive", True)
        await a.client().join("room")
        await b.wait_for("room", timeout=WAIT_S)
        stats = b.stats()
        assert stats.channels == 1
        assert stats.peers == {"alive": 1}
        assert stats.counters["transport_frames_in"] > 0
        await b.publish("hall", 1)
        for client in (a.client(), b.client()):
            await b.send(client.address, 2)
        assert b.stats().counters["publications"] == 3


def test_close_ends_the_reads_of_other_threads():
    """Reads of a cached list do not check whether the node runs."""

    def read_until_closed():
        with pytest.raises(ClosedError):
            wait_until(lambda: node.members("empty"), poll_s=0)

    with ThreadPoolExecutor(3) as pool:
        with SyncNode() as node:
            assert node.members("empty") == ()
            readers = [pool.submit(read_until_closed) for _ in range(3)]
        for reader in readers:
            reader.result()


# ---------------------------------------------------------------- metadata


@async_test
async def test_client_reads_and_merges_its_own_metadata():
    async with Node() as node:
        client = node.client("c")
        with pytest.raises(ConfigError, match="join it first"):
            client.meta("room")
        await client.join("room")
        assert client.meta("room") is None
        await client.update("room", meta={"nick": "ada"}, merge=True)
        await client.update("room", meta={"away": True, "nick": "bob"}, merge=True)
        assert client.meta("room") == node.members("room")[0].meta == {"nick": "bob", "away": True}
        for meta in (None, "text", [("nick", "cid")]):
            with pytest.raises(ConfigError, match="meta must be a dict with merge=True"):
                await client.update("room", meta=meta, merge=True)
        await client.update("room", meta=5)
        with pytest.raises(ConfigError, match="current metadata to be a dict, got 5"):
            await client.update("room", meta={"nick": "ada"}, merge=True)
        assert client.meta("room") == 5
        await client.leave("room")
        with pytest.raises(ConfigError, match="join it first"):
            await client.update("room", meta={"nick": "ada"}, merge=True)


def test_threads_that_merge_at_the_same_time_lose_no_key():
    with SyncNode() as node:
        client = node.client()
        client.join("room", meta={})

        def merge(thread):
            for n in range(50):
                client.update("room", meta={f"{thread}-{n}": n}, merge=True)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(merge, range(4)))
        assert len(client.meta("room")) == 200


@async_test
async def test_invalid_metadata_is_rejected():
    async with Node() as node:
        client = node.client("c")
        too_long = {"meta": "x" * 4096}
        with pytest.raises(PayloadTooLargeError, match="metadata is 4099 bytes"):
            await client.join("room", **too_long)
        with pytest.raises(PayloadError, match="cannot pack"):
            await client.join("room", meta=object())
        assert node.members("room") == ()
        await client.join("room", meta="x" * 4093)
        with pytest.raises(PayloadTooLargeError):
            await client.update("room", **too_long)
        assert node.members("room")[0].meta == "x" * 4093


@async_test
async def test_member_ref_is_equal_on_all_nodes_and_changes_on_update(setup):
    async with setup.scopes(2) as (a, b):
        await follow("room", a)
        watch = await begun(b.watch("room"))
        client, known = a.client("c"), []
        await client.join("room")
        seen = (await change(watch)).joined[0].ref
        for meta in (1, 2, 1):
            known.append(seen)
            assert seen == a.members("room")[0].ref == b.members("room")[0].ref
            assert [m.ref for m in a.members("room", include_down=True)] == [seen]
            await client.update("room", meta=meta)
            seen = (await change(watch)).updated[0].ref
        await client.leave("room")
        assert (await anext(watch)).left[0].ref == seen
        await client.join("room", meta=1)
        known += [seen, (await anext(watch)).joined[0].ref]
        assert len(set(known)) == 5


# T12 and T13 of Phoenix.Tracker
@async_test
async def test_update_after_a_removal_raises_and_adds_no_member(setup):
    async with setup.scopes(2) as [here, there]:
        ann = here.client("ann")
        await ann.join("room", meta=1)
        await there.wait_for("room", timeout=WAIT_S)
        await ann.update("room", meta=None)
        await until(lambda: there.members("room")[0].meta is None)
        assert await there.del_channel("room") == 1
        assert await exits(ann) == REMOVED
        with pytest.raises(ConfigError, match="not a member of"):
            await ann.update("room", meta=1)
        assert here.local_members("room") == ()


def test_update_concurrent_with_a_removal_adds_no_member():
    """A check before the lock is taken would add a client that was removed in between."""
    with SyncNode() as node, ThreadPoolExecutor(1) as pool:
        ann = node.client("ann")
        for turn in range(200):
            ann.join("room")
            removing = pool.submit(node.del_channel, "room")
            with suppress(ConfigError):
                for number in range(3):
                    ann.update("room", meta=[turn, number])
            removing.result()
            assert node.members("room") == ()
