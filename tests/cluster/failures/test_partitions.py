"""Partitions and missing links between real processes."""

import asyncio
from functools import partial
from typing import Any, Final

import pytest

from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, Process, Refused, equals, until, until_down

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]

QUICK: Final = {"suspicion_max_mult": 1.0}
"""The minority side of a partition cannot confirm a suspicion, so do not wait for confirmations."""

FORGETFUL: Final[dict[str, Any]] = {
    "suspicion_mult": 0.6,
    "suspicion_max_mult": 1.0,
    "forget_after_s": 3.0,
    "redial_interval_s": 0.2,
}
"""Timers so short that seconds stand for half an hour."""


# P13 of Erlang's pg
@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_changes_on_both_sides_merge_after_a_partition() -> None:
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await b.join("invisible", "old")
        await equals(lambda: a.sees("invisible"), {("b", "old")})
        await cluster.split([a], [b])
        await asyncio.gather(until_down(a, b.id), until_down(b, a.id))
        assert await a.sees("invisible") == set()
        await b.join("g", "new")
        assert await b.leave("invisible", "old") == [True]
        await b.join("visible", "old")
        await a.join("g", "l")
        assert await a.sees("g") == {("a", "l")}
        assert await b.sees("g") == {("b", "new")}
        cluster.heal()
        for process in (a, b):
            await equals(partial(process.sees, "g"), {("a", "l"), ("b", "new")})
        await cluster.settle(a, b)
        assert await a.sees("visible") == {("b", "old")}
        assert await a.ask("channels") == ["g", "visible"]


# P16 of Erlang's pg
@pytest.mark.nightly
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_many_joins_and_leaves_around_a_partition() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c", config=QUICK)
        mine = [f"b{n}" for n in range(10)]
        await b.join("g", *mine)
        for client in mine[:3]:
            await b.ask("end", client=client)
        left = {("b", client) for client in mine[3:]}
        await equals(lambda: a.sees("g"), left)
        await cluster.split([a], [b, c])
        await until_down(a, b.id, c.id)
        assert await a.sees("g") == set()
        theirs = [f"c{n}" for n in range(10)]
        await c.join("g", *theirs)
        others = [f"o{n}" for n in range(10)]
        for client in others:
            await b.join("second", client)
        await b.join("third", *others)
        cluster.heal()
        await equals(lambda: a.sees("g"), left | {("c", client) for client in theirs})
        await cluster.settle(a, b, c)
        everyone = {("b", client) for client in others}
        assert await a.sees("second") == everyone == await a.sees("third")
        assert await b.leave("third", *others[:3]) == [True] * 3
        await equals(lambda: a.sees("third"), {("b", client) for client in others[3:]})
        assert await b.leave("left", *others) == [False] * 10
        assert await b.leave("third", *others) == [False] * 3 + [True] * 7
        await equals(lambda: a.sees("third"), set())


# P22 of Erlang's pg
@pytest.mark.nightly
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_repeated_synchronisation_changes_nothing() -> None:
    """Equal nodes compare their members again and again after a partition."""
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await a.join("one", "p")
        await b.join("one", "r")
        both = {("a", "p"), ("b", "r")}
        for process in (a, b):
            await equals(partial(process.sees, "one"), both)
        await cluster.split([a], [b])
        await asyncio.gather(until_down(a, b.id), until_down(b, a.id))
        assert await a.sees("one") == {("a", "p")}
        cluster.heal()
        for process in (a, b):
            await equals(partial(process.sees, "one"), both)
        for _ in range(5):
            await cluster.settle(a, b)
            assert await a.sees("one") == await b.sees("one") == both
        assert await a.ask("exited") == await b.ask("exited") == {}


@async_test
async def test_channel_deleted_on_one_side_and_joined_on_the_other() -> None:
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await a.join("room", "a1")
        await b.join("room", "b1")
        for process in (a, b):
            await equals(partial(process.sees, "room"), {("a", "a1"), ("b", "b1")})
        await cluster.split([a], [b])
        await b.join("room", "b2")
        assert await a.ask("del_channel", channel="room") == 2
        assert await a.sees("room") == set()
        assert {("b", "b1"), ("b", "b2")} <= await b.sees("room")
        cluster.heal()
        for process in (a, b):
            await equals(partial(process.sees, "room"), {("b", "b2")})
        await cluster.settle(a, b)
        assert await a.ask("exited") == {"a1": [["room", "removed"]]}
        assert await b.ask("exited") == {"b1": [["room", "removed"]]}
        assert await a.ask("channels") == await b.ask("channels") == ["room"]


@pytest.mark.slow
@async_test
async def test_member_without_a_direct_link_is_listed_and_its_messages_are_held() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")
        await cluster.split([a], [c])

        async def linked_to_b_alone() -> bool:
            return await a.linked() == {b.id} == await c.linked()

        await until(linked_to_b_alone)
        await c.join("room", "far")
        await equals(partial(a.sees, "room"), {("c", "far")})
        receipt = await a.ask("publish", channel="room", data="first")
        assert receipt == {"members": 1, "owners": {c.id: "queued"}, "held": [c.id]}
        assert await a.ask("publish_nowait", channel="room", data="second") == 1
        await b.join("room", "near")
        await equals(partial(a.sees, "room"), {("c", "far"), ("b", "near")})
        receipt = await a.ask("publish", channel="room", data="third")
        assert receipt == {"members": 2, "owners": {b.id: "queued", c.id: "queued"}, "held": [c.id]}
        await equals(partial(b.ask, "got"), {"near": ["third"]})
        assert await c.ask("got") == {}
        cluster.heal()
        await cluster.meshed(a, b, c)
        receipt = await a.ask("publish", channel="room", data="to both")
        assert (receipt["members"], receipt["held"]) == (2, [])
        await equals(partial(c.ask, "got"), {"far": ["first", "second", "third", "to both"]})


@pytest.mark.nightly
@async_test
async def test_member_without_a_direct_link_is_refused_after_resume_s() -> None:
    async with Cluster() as cluster:
        a, _, c = await cluster.start_all("a", "b", "c", config={"resume_s": 0.5})
        await cluster.split([a], [c])
        await c.join("room", "far")
        refused = {"members": 0, "owners": {c.id: "refused: no link"}, "held": []}
        await equals(partial(a.ask, "publish", channel="room", data="lost"), refused)
        with pytest.raises(Refused, match="QueueFullError: no node with members of 'room'"):
            await a.ask("publish_nowait", channel="room", data="lost")
        cluster.heal()
        await cluster.meshed(a, c)
        await a.ask("publish", channel="room", data="after")
        await equals(partial(c.ask, "got"), {"far": ["after"]})


async def _until_forgotten(process: Process, *nodes: str) -> None:
    """Wait until a process knows none of these nodes, not even as down."""

    async def holds_none() -> bool:
        return not set(nodes) & set(await process.peer_states())

    await until(holds_none, timeout=40.0)


@pytest.mark.nightly
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_two_halves_merge_after_their_seed_died() -> None:
    """The nodes reconnect to addresses that they kept, without a call of the application."""
    async with Cluster() as cluster:
        s, a, b, c = await cluster.start_all("s", "a", "b", "c", config=FORGETFUL)
        for process in (a, b, c):
            await process.join("room", f"of-{process.name}")
        everybody = {(x, f"of-{x}") for x in "abc"}
        for process in (a, b, c):
            await equals(partial(process.sees, "room"), everybody)
        await cluster.split([a], [b, c])
        await cluster.split([s], [b, c])
        await asyncio.gather(
            _until_forgotten(a, b.id, c.id), _until_forgotten(b, a.id), _until_forgotten(c, a.id)
        )
        await s.kill()  # the seed of all
        assert await a.sees("room") == {("a", "of-a")}
        cluster.heal()
        for process in (a, b, c):
            await equals(partial(process.sees, "room"), everybody, timeout=40.0)
        await cluster.settle(a, b, c)
        assert await a.ask("exited") == await b.ask("exited") == {}
