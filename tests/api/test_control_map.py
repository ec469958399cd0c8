"""The control map: channels, members, clients, their metadata and their exits."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from crdtpubsub import (
    Change,
    ConfigError,
    InvalidNameError,
    Node,
    PayloadError,
    PayloadTooLargeError,
    Snapshot,
    SyncNode,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_channel_exists_while_declared_or_joined() -> None:
    async with nodes(2) as (a, b):
        await a.add_channel("room")
        await a.add_channel("room")
        assert a.channels() == a.local_channels() == ("room",)
        await until(lambda: b.channels() == ("room",))
        assert b.local_channels() == ()
        assert (a.count("room"), a.members("room"), b.members("room")) == (0, (), ())
        assert (await a.publish("room", 1)).owners == {}
        assert a.publish_nowait("room", 1) == 0
        assert await b.del_channel("room") == 0
        await until(lambda: a.channels() == ())
        await a.add_channel("room")
        await until(lambda: b.channels() == ("room",))


@async_test
async def test_client_reads_and_merges_its_own_metadata() -> None:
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


def test_threads_that_merge_at_the_same_time_lose_no_key() -> None:
    with SyncNode() as node:
        client = node.client()
        client.join("room", meta={})

        def merge(thread: int) -> None:
            for n in range(50):
                client.update("room", meta={f"{thread}-{n}": n}, merge=True)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(merge, range(4)))
        assert len(client.meta("room")) == 200


@async_test
async def test_member_ref_is_equal_on_all_nodes_and_changes_on_update() -> None:
    async with nodes(2) as (a, b):
        watch = b.watch("room")
        assert await anext(watch) == Snapshot(())
        client, known = a.client("c"), list[str]()
        await client.join("room")
        change = await anext(watch)
        assert isinstance(change, Change)
        seen = change.joined[0].ref
        for meta in (1, 2, 1):
            known.append(seen)
            assert seen == a.members("room")[0].ref == b.members("room")[0].ref
            assert [m.ref for m in a.members("room", include_down=True)] == [seen]
            await client.update("room", meta=meta)
            change = await anext(watch)
            assert isinstance(change, Change)
            seen = change.updated[0].ref
        await client.leave("room")
        assert (await anext(watch)).left[0].ref == seen
        await client.join("room", meta=1)
        known += [seen, (await anext(watch)).joined[0].ref]
        assert len(set(known)) == 5


@async_test
async def test_invalid_metadata_is_rejected() -> None:
    async with Node() as node:
        client = node.client("c")
        too_long: dict[str, Any] = {"meta": "x" * 4096}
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
async def test_names_are_checked_before_anything_happens() -> None:
    async with Node() as node:
        client = node.client("c")
        for name in ("", "a\nb", "x" * 256):
            for call in (
                lambda name=name: client.join(name),
                lambda name=name: client.leave(name),
                lambda name=name: node.add_channel(name),
                lambda name=name: node.del_channel(name),
                lambda name=name: node.publish(name, 1),
                lambda name=name: node.wait_for(name),
            ):
                with pytest.raises(InvalidNameError):
                    await call()
            with pytest.raises(InvalidNameError):
                node.client(name)
            with pytest.raises(InvalidNameError):
                node.subscribe("fine", name)
        assert node.channels() == ()


@async_test
async def test_clients() -> None:
    async with nodes(2) as (a, b):
        client = a.client("c")
        assert client.node is a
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
        with pytest.raises(ConfigError, match="drop_oldest"):
            a.client(overflow="explode")  # type: ignore[arg-type]
        with pytest.raises(ConfigError, match="at least 0"):
            a.client(max_pending=-1)
        with pytest.raises(ConfigError, match="max_pending_bytes"):
            a.client(max_pending_bytes=0)
        with pytest.raises(ConfigError, match="at least one channel"):
            a.subscribe()


@async_test
async def test_closed_node_is_removed_with_its_members() -> None:
    async with nodes(2) as (a, b):
        await a.client("c").join("room")
        await b.wait_for("room", timeout=WAIT_S)
        assert len(b.members("room")) == 1
        await a.close()
        await until(lambda: b.members("room") == ())
        assert b.count("room") == 0
        assert b.peers() == ()
        assert b.channels() == ()
        assert b.members("room", include_down=True) == ()  # it left; it is not down


@async_test
async def test_waiting_for_members() -> None:
    async with nodes(2) as (a, b):
        with pytest.raises(TimeoutError, match=r"'room' has 0 members after 0\.02 s, not 1"):
            await a.wait_for("room", timeout=0.02)
        assert await a.wait_for("room", 0, timeout=0) == ()
        await b.client("c").join("room")
        assert [m.id for m in await a.wait_for("room", timeout=WAIT_S)] == ["c"]
        with pytest.raises(TimeoutError, match=r"'room' has 1 members after 0 s, not 2$"):
            await a.wait_for("room", 2, timeout=0)


@async_test
async def test_converged_alone_and_together() -> None:
    async with Node() as node:
        await node.converged(timeout=WAIT_S)
    async with nodes(3) as (a, b, c):
        client = a.client()
        for n in range(50):
            await client.join(f"room-{n}")
        await a.converged(timeout=WAIT_S)
        for node in (b, c):
            assert len(node.channels()) == 50


@async_test
async def test_publications_count_direct_messages_too() -> None:
    async with nodes(2) as (here, there):
        await here.publish("room", 1)
        for client in (here.client(), there.client()):
            await here.send(client.address, 2)
        assert here.stats().counters["publications"] == 3


@async_test
async def test_stats_and_peers() -> None:
    async with nodes(2) as (a, b):
        (peer,) = a.peers()
        assert (peer.node, peer.name, peer.endpoint) == (b.id, b.name, b.endpoint)
        assert (peer.state, peer.linked) == ("alive", True)
        await a.client().join("room")
        await b.wait_for("room", timeout=WAIT_S)
        stats = b.stats()
        assert stats.channels == 1
        assert stats.peers == {"alive": 1}
        assert stats.counters["transport_frames_in"] > 0
        with pytest.raises(AttributeError):
            stats.channels = 5  # type: ignore[misc]
