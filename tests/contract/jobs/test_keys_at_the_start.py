"""A call with a key waits until the members are known, so that it reaches the key's owner."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from time import monotonic, sleep

import pytest

from crdtpubsub import ConfigError, Node, QueueFullError
from crdtpubsub.coordination import owner
from tests.contract.workers import hire, owner_id, read
from tests.support.adapters import scopes
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, nothing_before
from tests.support.ports import free_port

pytestmark = pytest.mark.net

BIND = "tcp://127.0.0.1:*"


@pytest.mark.parametrize(("queue", "confirm"), [(None, None), ("workers", WAIT_S)])
@async_test
async def test_first_messages_of_a_new_node_reach_the_owners_in_order(setup, queue, confirm):
    steps = 1 if setup.name == "blocking" else 5  # threads have no order
    jobs = [[key, step] for step in range(steps) for key in range(12)]
    async with setup.scopes(3) as homes:
        workers = await hire(homes, queue)
        await homes[0].wait_for("jobs", len(workers), timeout=WAIT_S)
        async with setup.node(*homes, wait_for_peers=False) as node:
            new = setup.scope(node)
            await asyncio.gather(*[new.publish("jobs", x, key=x[0], confirm=confirm) for x in jobs])
        got = await read(workers, len(jobs))
        for key in range(12):
            assert [step for its_key, step in got[owner_id(homes[0], key)] if its_key == key] == [
                *range(steps)
            ]


@async_test
async def test_sharded_scope_refuses_what_cannot_wait_for_the_members():
    async with scopes("sharded", 2) as [here, there]:
        workers = await hire([there], None)
        with pytest.raises(ConfigError, match="wait_for"):
            owner(here, "jobs", 1)
        with pytest.raises(QueueFullError, match=r"not known yet.*'n1'.*nothing was sent"):
            here.publish_nowait("jobs", "refused", key=1)
        await here.publish("jobs", "waits", key=1)
        assert await read(workers, 1) == {owner_id(here, 1): ["waits"]}


@pytest.mark.tcp("the error names a seed on TCP")
@async_test
async def test_calls_wait_for_a_seed_and_send_nothing_if_they_end_before():
    async with nodes(1, config=PATIENT) as [seed]:
        remote = await joined(seed, "remote", "jobs")
        async with stalled(seed):
            new = await Node(
                BIND, seeds=[seed.endpoint], config=PATIENT, wait_for_peers=False
            ).start()
            local = new.client("local")
            await local.join("jobs", wait=False)
            key = 0
            calls = [asyncio.create_task(new.publish("jobs", n, key=key)) for n in range(4)]
            with pytest.raises(TimeoutError, match=r"not known yet.*tcp.*nothing was sent"):
                await new.publish("jobs", "late", key=key, confirm=0.01)
            with pytest.raises(TimeoutError, match="nothing was sent"):
                await new.request("jobs", "late", key="other", timeout=0.01)
            with pytest.raises(QueueFullError, match="nothing was sent"):
                new.publish_nowait("jobs", "refused", key=key)
            calls.pop(2).cancel()
            calls.pop(0).cancel()
        try:
            await asyncio.gather(*calls)
            assert owner_id(new, key) == "remote"
            assert [(await message(remote)).data for _ in calls] == [1, 3]
            for client in (local, remote):
                await nothing_before(client, new)
        finally:
            await new.close()


@async_test
async def test_publish_nowait_does_not_overtake_a_call_that_waits():
    async with scopes("sharded", 2, config=PATIENT) as [here, there]:
        worker = await joined(there, "worker", "jobs")
        async with stalled(there.node):
            waiting = asyncio.create_task(here.publish("jobs", "first", key=1))
            await asyncio.sleep(0)
        deadline = monotonic() + WAIT_S
        while True:  # without `await`, so that the task cannot go on
            assert monotonic() < deadline
            with suppress(QueueFullError):
                here.publish_nowait("jobs", "other key", key=2)
                break
            sleep(0.001)  # noqa: ASYNC251
        with pytest.raises(QueueFullError, match="earlier call"):
            here.publish_nowait("jobs", "second", key=1)
        with ThreadPoolExecutor() as pool:
            pool.submit(here.publish_nowait, "jobs", "other thread", key=1).result()
        await waiting
        got = [(await message(worker)).data for _ in range(3)]
        assert got == ["other key", "other thread", "first"]


@pytest.mark.parametrize("call", ["publish", "publish_nowait"])
@async_test
async def test_key_that_is_dropped_before_a_seed_runs_is_logged(call, caplog):
    async with Node(BIND, seeds=[f"tcp://127.0.0.1:{free_port()}"], wait_for_peers=False) as new:
        await joined(new, "worker", "served")
        await new.publish("served", "has an owner", key=1)  # waits for the seed's refusal
        await new.publish("jobs", "is kept")
        if call == "publish":
            assert (await new.publish("jobs", "is dropped", key=1)).members == 0
        else:
            assert new.publish_nowait("jobs", "is dropped", key=1) == 0
    (warning,) = [text for text in caplog.messages if "key_without_owner" in text]
    assert "'jobs'" in warning
