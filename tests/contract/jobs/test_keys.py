"""Messages with the same key go to the same member, and start there in order."""

import asyncio
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from typing import Any

import pytest

from crdtpubsub import NoMembersError, Outcome, SyncNode, UnreachableError
from crdtpubsub.coordination import owner
from tests.cli.helpers import run, run_process
from tests.contract.jobs.helpers import fresh, publish, take, until_queued, worker
from tests.contract.workers import hire, key_of, owner_id, read
from tests.support.coroutines import async_test
from tests.support.faults import silence
from tests.support.nodes import WAIT_S, joined, message, nodes, nothing_before
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net

KEYS = range(30)


def by_owner(scope, jobs):
    """Group jobs, which begin with their key, by its owner."""
    found: dict[str, list[Any]] = {}
    for job in jobs:
        found.setdefault(owner_id(scope, job[0]), []).append(job)
    return found


@pytest.mark.parametrize("queue", ["workers", None])
@async_test
async def test_all_calls_on_all_nodes_choose_the_owner(setup, queue):
    async with setup.scopes(2) as homes:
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
                client = workers[owner_id(home, key)]
                receipt = (await home.publish("jobs", key, key=key, confirm=WAIT_S)).check()
                assert receipt.clients == {client.node.id: 1}
                assert [*receipt.groups] == ([queue] if queue else [])
                asking = asyncio.ensure_future(home.request("jobs", 0, key=key, timeout=WAIT_S))
                assert (await message(client)).data == key
                (await message(client)).reply(key)
                assert (await asking).data == key


@async_test
async def test_each_group_has_an_owner_and_other_subscribers_get_everything():
    async with nodes(2) as [a, b]:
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
async def test_without_groups_only_listed_members_get_a_key():
    async with nodes(2) as [a, b]:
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
            ann = await joined(b, "ann", "jobs")
            assert (await a.publish("jobs", 2, key="")).members == 1
            assert (await message(ann)).data == 2
            assert (await a.publish("jobs", 3, key=1, exclude=ann)).members == 0
            for client in (ann, hidden, by_pattern.client):
                await nothing_before(client, a)


@pytest.mark.parametrize("queue", ["workers", None])
@async_test
async def test_full_queue_is_refused_and_no_other_member_is_tried(queue):
    async with nodes(2) as [a, b]:
        workers = await hire([a, b], queue, max_pending=1)
        for name, client in workers.items():
            key = key_of(a, name)
            (await a.publish("jobs", "first", key=key, confirm=WAIT_S)).check()
            receipt = await a.publish("jobs", "refused", key=key, confirm=WAIT_S)
            assert receipt.owners == {client.node.id: Outcome.REFUSED_FULL}
            with pytest.raises(UnreachableError, match=r"('workers'|the key): full queue"):
                receipt.check()
            with pytest.raises(UnreachableError, match=f"{name}.*full queue$"):
                await a.request("jobs", "refused", key=key, timeout=WAIT_S)
            await a.publish("jobs", "last", key=key)
            await a.flush(timeout=WAIT_S)
            if queue:  # a job waits for room, whereas a direct message evicts the oldest
                assert await read(workers, 1) == {name: ["first"]}
            assert (await read(workers, 1), client.dropped) == ({name: ["last"]}, 0 if queue else 1)


@async_test
async def test_keys_follow_a_restart_and_an_exclusion():
    async with nodes(2) as [a, b]:
        workers = await hire([a, b], "workers")
        jobs, name = [[key] for key in KEYS], "workers-1a"

        async def publish_all(**options: Any) -> dict[str, list[Any]]:
            for job in jobs:
                await a.publish("jobs", job, key=job[0], **options)
            return await read(workers, len(jobs))

        before, excluded = await publish_all(), await publish_all(exclude=workers[name])
        await workers[name].close()
        without = await publish_all(after=b.token())
        assert without == excluded == by_owner(a, jobs)
        assert all(job in without[x] for x in without for job in before[x])
        workers[name] = a.client(name)
        await workers[name].join("jobs", queue="workers")
        assert await publish_all() == before


@pytest.mark.slow
def test_commands_send_to_the_owner():
    with tempfile.TemporaryDirectory(prefix="cli-") as world, SyncNode("tcp://127.0.0.1:*") as node:
        workers = {name: node.client(name) for name in "abcdefgh"}
        node.join_many([("jobs", client) for client in workers.values()])
        client = workers[owner(node, "jobs", 17).id]
        options = "--key", "17", "--seed", node.endpoint, "--timeout", "20"
        said = run(world, "pub", "jobs", "one", *options)
        assert (said.returncode, said.stdout) == (0, "jobs: delivered to 1 client\n")
        said = run_process(
            world, "pub", "jobs", "--lines", *options, stdin=b"two\nthree\n", PYTHONHASHSEED="1"
        )
        assert said.returncode == 0, said.stderr
        assert [message.data for message in client.get_many()] == ["one", "two", "three"]
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: client.get(timeout=WAIT_S).reply("the owner"))
            said = run(world, "request", "jobs", "who?", *options)
        assert (said.returncode, said.stdout) == (0, "the owner\n"), said.stderr


# ---------------------------------------------------------------- order


@pytest.mark.parametrize(
    ("options", "publisher_closes"),
    [({"max_pending": 3}, False), ({"max_pending": 3}, True), ({"prefetch": 0}, True)],
    ids=repr,
)
@async_test
async def test_jobs_of_a_key_start_in_order_at_its_owner(setup, options, publisher_closes):
    async with setup.scopes(3) as [publisher, *homes]:
        workers = [await worker(home, **options) for home in homes]
        await publisher.wait_for("jobs", 2, timeout=WAIT_S)
        keys = [key_of(publisher, jobs.client.id) for jobs in workers]
        for number in range(15):
            for key in keys:
                await publish(publisher, [key, number], key=key)
        if publisher_closes:
            await publisher.node.close()
        # The first worker is idle while the second has unread jobs.
        for jobs, key in zip(workers, keys, strict=True):
            assert await take(jobs, 15) == fresh(*[[key, number] for number in range(15)])
            with pytest.raises(TimeoutError):
                await jobs.get(timeout=0.05)


@async_test
async def test_jobs_of_a_key_keep_their_order_when_the_only_worker_restarts(setup):
    async with setup.scopes(3) as [publisher, home, other_home]:
        first = await worker(home)
        await publish(publisher, *range(10), key="order-17")
        await until_queued(first, 10)
        await home.node.close()
        await publish(publisher, *range(10, 20), key="order-17")
        assert await take(await worker(other_home), 20) == fresh(*range(20))


@async_test
async def test_owner_without_a_link_keeps_its_keys_until_it_is_down():
    async with pair_of("node") as pair:
        here = pair.here
        workers = await hire([here, pair.there], "workers")
        key = key_of(here, "workers-1a")
        await pair.cut()
        assert (await here.publish("jobs", "held", key=key)).held == (pair.peer,)
        with pytest.raises(UnreachableError, match=r"workers-1a.*no link$"):
            await here.request("jobs", "refused", key=key, timeout=WAIT_S)
        receipt = await here.publish("jobs", "refused", key=key, confirm=0.01)
        assert receipt.groups == {"workers": Outcome.REFUSED_NO_LINK}
        silence(here, pair.peer)
        await here.publish("jobs", "moved", key=key)
        assert await read(workers, 2) == {owner_id(here, key): ["held", "moved"]}
        pair.line.mend()
