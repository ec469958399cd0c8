"""`key=` and `coordination.owner` on real nodes."""

import asyncio
from collections.abc import Iterable, Sequence
from itertools import cycle, product
from typing import Any

import pytest

from crdtpubsub import (
    ClosedError,
    ConfigError,
    InvalidNameError,
    Node,
    NoMembersError,
    Outcome,
    QueueFullError,
    UnreachableError,
)
from crdtpubsub.coordination import owner
from tests.conftest import NIGHTLY
from tests.contract.workers import hire, key_of, owner_id, read
from tests.support.adapters import KINDS, create_node, scope_of, scopes
from tests.support.coroutines import async_test
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, nothing_before, until

pytestmark = pytest.mark.net

KEYS = range(30)


def combinations(kinds: Sequence[str], cases: Sequence[Any]) -> list[tuple[str, Any]]:
    """Return each kind with one of the cases; nightly, with all."""
    return [*product(kinds, cases)] if NIGHTLY else [*zip(kinds, cycle(cases))]


def by_owner(scope: Any, jobs: Iterable[list[Any]]) -> dict[str, list[Any]]:
    """Group jobs, which begin with their key, by its owner."""
    found: dict[str, list[Any]] = {}
    for job in jobs:
        found.setdefault(owner_id(scope, job[0]), []).append(job)
    return found


async def answer(worker: Any) -> None:
    async for request in worker:
        request.reply(worker.id)


@pytest.mark.parametrize(("kind", "queue"), combinations(KINDS, ["workers", None]))
@async_test
async def test_all_calls_on_all_nodes_choose_the_owner(kind: str, queue: str | None) -> None:
    async with scopes(kind, 2) as homes:
        workers = await hire(homes, queue)
        for home in homes:
            for key in KEYS:
                receipt = await home.publish("jobs", [key, "plain"], key=key)
                assert (receipt.members, [*receipt.groups]) == (1, [queue] if queue else [])
                assert home.publish_nowait("jobs", [key, "nowait"], key=str(key)) == 1
            got = await read(workers, 2 * len(KEYS))
            assert len(got) == len(workers)
            jobs = [[key, how] for key in KEYS for how in ("plain", "nowait")]
            assert got == by_owner(home, jobs) == by_owner(homes[0], jobs)
            for key in KEYS[:6]:
                worker = workers[owner_id(home, key)]
                receipt = (await home.publish("jobs", key, key=key, confirm=WAIT_S)).check()
                assert receipt.clients == {worker.node.id: 1}
                assert [*receipt.groups] == ([queue] if queue else [])
                asking = asyncio.ensure_future(home.request("jobs", 0, key=key, timeout=WAIT_S))
                assert (await message(worker)).data == key
                (await message(worker)).reply(key)
                assert (await asking).data == key


@async_test
async def test_each_group_has_an_owner_and_other_subscribers_get_everything() -> None:
    async with nodes(2) as (a, b):
        workers, auditors = await hire([a, b], "workers"), await hire([b], "audit")
        hidden = {name: b.client(name) for name in ("unseen worker", "unseen group")}
        await hidden["unseen worker"].join("jobs", queue="workers", visible=False)
        await hidden["unseen group"].join("jobs", queue="unseen", visible=False)
        async with b.subscribe(pattern="jo*") as by_pattern, b.subscribe("jobs") as monitor:
            await b.synced(timeout=WAIT_S)
            for key in KEYS:
                assert (await a.publish("jobs", key, key=key)).members == 5
            got = await read(workers | auditors, 2 * len(KEYS))
            for group in (workers, auditors):
                assert sorted(key for name in group for key in got[name]) == [*KEYS]
            for key, queue in product(KEYS, [None, "workers", "audit"]):
                found = owner(a, "jobs", key, queue=queue)
                assert key in got[found.id]
                assert queue in (None, found.group)
            with pytest.raises(NoMembersError, match="queue group 'unseen'"):
                owner(a, "jobs", 1, queue="unseen")
            others = hidden | {"pattern": by_pattern.client, "monitor": monitor.client}
            everything = dict.fromkeys(("unseen group", "pattern", "monitor"), [*KEYS])  # noqa: RUF024
            assert await read(others, 3 * len(KEYS)) == everything


@async_test
async def test_without_groups_only_listed_members_get_a_key() -> None:
    async with nodes(2) as (a, b):
        hidden = b.client("hidden")
        await hidden.join("jobs", visible=False)
        async with b.subscribe(pattern="jo*") as by_pattern:
            await b.synced(timeout=WAIT_S)
            assert (await a.publish("jobs", 1, key=1)).members == 0
            assert a.publish_nowait("jobs", 1, key=1) == 0
            with pytest.raises(NoMembersError):
                (await a.publish("jobs", 1, key=1, confirm=WAIT_S)).check()
            with pytest.raises(NoMembersError):
                await a.request("jobs", 1, key=1, timeout=WAIT_S)
            with pytest.raises(NoMembersError):
                owner(a, "jobs", 1)
            worker = await joined(b, "worker", "jobs")
            assert (await a.publish("jobs", 2, key="")).members == 1
            assert (await message(worker)).data == 2
            assert (await a.publish("jobs", 3, key=1, exclude=worker)).members == 0
            for client in (worker, hidden, by_pattern.client):
                await nothing_before(client, a)


@pytest.mark.parametrize("queue", ["workers", None])
@async_test
async def test_full_queue_is_refused_and_no_other_member_is_tried(queue: str | None) -> None:
    async with nodes(2) as (a, b):
        workers = await hire([a, b], queue, max_pending=1)
        for name, worker in workers.items():
            key = key_of(a, name)
            (await a.publish("jobs", "first", key=key, confirm=WAIT_S)).check()
            receipt = await a.publish("jobs", "refused", key=key, confirm=WAIT_S)
            assert receipt.owners == {worker.node.id: Outcome.REFUSED_FULL}
            with pytest.raises(UnreachableError, match=r"('workers'|the key): full queue"):
                receipt.check()
            with pytest.raises(UnreachableError, match=f"{name}.*full queue$"):
                await a.request("jobs", "refused", key=key, timeout=WAIT_S)
            await a.publish("jobs", "last", key=key)
            await a.flush(timeout=WAIT_S)
            if queue:  # a job waits for room, whereas a direct message evicts the oldest
                assert await read(workers, 1) == {name: ["first"]}
            assert (await read(workers, 1), worker.dropped) == ({name: ["last"]}, 0 if queue else 1)


@async_test
async def test_evicted_request_goes_to_no_other_member() -> None:
    async with nodes(2) as (a, b):
        workers = await hire([b], "workers", max_pending=1)
        asking = asyncio.ensure_future(a.request("jobs", 1, key=1, timeout=WAIT_S))
        await until(lambda: workers[owner_id(a, 1)].pending)
        await a.send(workers[owner_id(a, 1)].address, "evicts")
        with pytest.raises(UnreachableError, match="discarded unread"):
            await asking


@pytest.mark.parametrize("how", ["client", "node"])
@async_test
async def test_unread_request_goes_to_the_new_owner_when_the_old_one_ends(how: str) -> None:
    async with nodes(2) as (a, b):
        old, new = await joined(b, "old", "jobs"), await joined(a, "new", "jobs")
        asking = asyncio.ensure_future(a.request("jobs", 1, key=key_of(a, "old"), timeout=WAIT_S))
        await until(lambda: old.pending)  # noqa: F821
        await (old if how == "client" else b).close()
        del old
        (await message(new)).reply("new")
        assert (await asking).data == "new"


@async_test
async def test_keys_follow_a_restart_and_an_exclusion() -> None:
    async with nodes(2) as (a, b):
        workers = await hire([a, b], "workers")
        jobs, name = [[key] for key in KEYS], "workers-1a"

        async def publish(**options: Any) -> dict[str, list[Any]]:
            for job in jobs:
                await a.publish("jobs", job, key=job[0], **options)
            return await read(workers, len(jobs))

        before, excluded = await publish(), await publish(exclude=workers[name])
        await workers[name].close()
        without = await publish(after=b.token())
        assert without == excluded == by_owner(a, jobs)
        assert all(job in without[x] for x in without for job in before[x])
        workers[name] = a.client(name)
        await workers[name].join("jobs", queue="workers")
        assert await publish() == before


@pytest.mark.parametrize(
    ("kind", "first"),
    combinations(["node", "sharded", "blocking sharded"], ["confirm", "publish", "request"]),
)
@async_test
async def test_first_calls_of_a_new_node_reach_the_owners_in_order(kind: str, first: str) -> None:
    async with scopes(kind.removeprefix("blocking "), 3) as homes:
        workers = await hire(homes, None if first == "publish" else "workers")
        await homes[0].wait_for("jobs", len(workers), timeout=WAIT_S)
        jobs = [[key, step] for step in range(1 if "blocking" in kind else 5) for key in KEYS[:12]]
        async with create_node(kind, seeds=[homes[0].node.endpoint], wait_for_peers=False) as node:
            new = scope_of(kind, node)
            if first == "request":
                tasks = [asyncio.create_task(answer(worker)) for worker in workers.values()]
                calls = [new.request("jobs", 0, key=job[0], timeout=WAIT_S) for job in jobs]
                answers = [reply.data for reply in await asyncio.gather(*calls)]
                assert answers == [owner_id(homes[0], job[0]) for job in jobs]
                for task in tasks:
                    task.cancel()
                return
            options = {"confirm": WAIT_S} if first == "confirm" else {}
            await asyncio.gather(*[new.publish("jobs", x, key=x[0], **options) for x in jobs])
        got = await read(workers, len(jobs))
        by_key = {name: sorted(got[name], key=lambda job: job[0]) for name in got}  # stable
        assert by_key == by_owner(homes[0], sorted(jobs))


@async_test
async def test_sharded_scope_refuses_what_cannot_wait_for_the_members() -> None:
    async with scopes("sharded", 2, config=PATIENT) as (here, there):
        workers = await hire([there], None)
        with pytest.raises(ConfigError, match="wait_for"):
            owner(here, "jobs", 1)
        with pytest.raises(QueueFullError, match=r"not known yet.*'n1'.*nothing was sent"):
            here.publish_nowait("jobs", "refused", key=1)
        await here.publish("jobs", "waits", key=1)
        assert await read(workers, 1) == {owner_id(here, 1): ["waits"]}


@async_test
async def test_wrong_arguments_are_rejected() -> None:
    async with Node("tcp://127.0.0.1:*") as node:
        client = await joined(node, "ann", "jobs")
        for key in (1.5, True, ("a", 1), bytearray(b"a"), 10**5000, None):
            with pytest.raises(ConfigError, match="key must be a str, bytes or an int, got"):
                owner(node, "jobs", key)
        with pytest.raises(ConfigError, match="key must be"):
            await node.publish("jobs", 1, key=1.5)
        with pytest.raises(ConfigError, match="key requires a channel"):
            await node.request(client.address, 1, key=1, timeout=WAIT_S)
        for queue in ("", 1, []):
            with pytest.raises(InvalidNameError, match="queue group"):
                owner(node, "jobs", 1, queue=queue)
        with pytest.raises(ConfigError, match="node must be"):
            owner(client, "jobs", 1)
        assert (client.pending, owner(node, "jobs", 1).id) == (0, "ann")
    with pytest.raises(ClosedError):
        owner(node, "jobs", 1)
