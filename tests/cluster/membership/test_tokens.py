"""Watches, waiting for replication, and scope isolation, with real processes."""

import pytest

from tests.support.coroutines import async_test
from tests.support.processes.cluster import WAIT_S, Cluster, equals, until

pytestmark = pytest.mark.net


@pytest.mark.slow
@async_test
async def test_watch_tokens_and_scopes_over_three_processes() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")

        # A watcher sees the changes that other processes make.
        await c.ask("follow", channel="room")
        await equals(lambda: c.ask("changes"), [["snapshot", []]])
        await a.join("room", "ann")
        await equals(lambda: c.ask("changes"), [["snapshot", []], ["joined", ["ann"], "op"]])

        # When `synced` has returned, both others list what was written, without waiting.
        await a.join("room", *(f"a{n}" for n in range(50)))
        token = await a.ask("token")
        await a.ask("synced", token=token, timeout=WAIT_S, patience_s=2 * WAIT_S)
        for other in (b, c):
            assert len(await other.sees("room")) == 51

        # A publication after a token counts the token's join, but not members that had left.
        await b.join("room", "bob")
        await a.leave("room", *(f"a{n}" for n in range(50)))
        for writer, reader in ((a, c), (b, c)):
            token = await writer.ask("token")
            await reader.ask("publish_after", channel="room", data="after", token=token)
        assert await c.ask("publish_after", channel="room", data="last", token=token) == 2
        for node, client in ((a, "ann"), (b, "bob")):

            async def got(node: object = node, client: str = client) -> bool:
                said = await node.ask("got")  # type: ignore[attr-defined]
                return "last" in said.get(client, [])

            await until(got)

        # A node receives nothing from a scope that it has not opened.
        await a.ask("join_in", scope="private", channel="desk", client="cid")
        await b.ask("join_in", scope="private", channel="desk", client="dot")

        async def both() -> bool:
            seen = [await p.ask("count_in", scope="private", channel="desk") for p in (a, b)]
            return seen == [2, 2]

        await until(both)
        before = await c.ask("stats")
        read = {p: (await p.ask("stats"))["bytes_read"] for p in (a, b)}
        count, size_bytes = 100, 10_000
        for _ in range(count):
            assert (
                await b.ask("publish_in", scope="private", channel="desk", size_bytes=size_bytes)
                == 2
            )
        for p in (a, b):

            async def all_read(p: object = p) -> bool:
                now = (await p.ask("stats"))["bytes_read"]  # type: ignore[attr-defined]
                return bool(now - read[p] == count * size_bytes)  # type: ignore[index]

            await until(all_read)
        after = await c.ask("stats")
        assert after.get("publications_received", 0) == before.get("publications_received", 0)
        assert after.get("scope_not_open", 0) == 0
        came = after["transport_bytes_in"] - before["transport_bytes_in"]
        assert came < count * size_bytes / 5  # probes and gossip

        # Watchers see the members of a killed process leave because their node is down.
        await b.kill()

        async def death_reported() -> bool:
            return ["left", ["bob"], "node_down"] in await c.ask("changes")

        await until(death_reported)
        assert await c.sees("room") == {("a", "ann")}
