"""`request_all` and `request_each`: every member has its own result, and nothing is left open."""

import asyncio
import gc
import threading
from contextlib import asynccontextmanager, suppress
from itertools import count

import pytest

from crdtpubsub import (
    ClosedError,
    Codec,
    ConfigError,
    InvalidNameError,
    Member,
    Message,
    Node,
    NodeId,
    NoMembersError,
    PayloadError,
    PayloadTooLargeError,
    SyncNode,
)
from crdtpubsub._api.for_integrations import scatter
from crdtpubsub.coordination import request_all, request_each
from tests.support.adapters import Awaited, create_node, scope_of, scopes
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of, open_questions
from tests.support.interrupts import interrupted
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, until
from tests.support.systems import FREE_THREADED

pytestmark = pytest.mark.net

NEVER_S = 3600.0
"""A timeout that a test does not live to see."""


def summary(results):
    return {
        m.id: r.data if isinstance(r, Message) else type(r).__name__ for m, r in results.items()
    }


async def ask_all(scope, *args, **options):
    if isinstance(scope, Awaited):
        return await asyncio.to_thread(request_all, scope.blocking, *args, **options)
    return await request_all(scope, *args, **options)


@asynccontextmanager
async def echoing(*clients):
    """Answer the requests of these clients with their own data."""

    def echo(requests):
        for request in requests:
            request.reply(request.data)

    tasks = [asyncio.create_task(client.handle(echo)) for client in clients]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert [task.exception() for task in tasks if not task.cancelled()] == []


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_each_member_has_its_own_result(kind):
    async with scopes(kind, 2) as (here, there):
        own, asker = here.client("own"), here.client("asker")
        ann, bob, cid = there.client("ann"), there.client("bob"), there.client("cid")
        hidden = there.client("hidden")
        for client in (own, asker, cid, there.client("deaf", max_pending=0)):
            await client.join("work")
        await hidden.join("work", visible=False)
        for client in (ann, bob):
            await client.join("work", queue="workers")
        await there.synced(timeout=WAIT_S)
        exclude = getattr(asker, "blocking", asker)
        asking = asyncio.create_task(
            ask_all(here, "work", 7, timeout=NEVER_S, headers={"a": "b"}, exclude=exclude)
        )
        for client in (own, ann):
            request = await message(client)
            assert (request.channel, request.data, request.headers) == ("work", 7, {"a": "b"})
            request.reply(client.id)
        (await message(bob)).fail("no")
        await message(cid)  # and drops it unanswered
        if FREE_THREADED:  # an idle thread that handled the request keeps it until a collection
            await until(lambda: gc.collect() >= 0 and asking.done())
        results = await asyncio.wait_for(asking, WAIT_S)
        assert summary(results) == {
            "own": "own",
            "ann": "ann",
            "bob": "RemoteError",
            "cid": "_UnansweredError",
            "deaf": "UnreachableError",
        }
        assert [*results] == [member for member in here.members("work") if member.id != "asker"]
        assert (asker.pending, hidden.pending) == (0, 0)


@pytest.mark.parametrize("kind", ["node", "sharded"])
@async_test
async def test_node_whose_members_are_unknown_is_reported_and_hides_no_other(kind):
    async with scopes(kind, 2, config=PATIENT) as (healthy, paused):
        ann = await joined(healthy, "ann", "work")
        await joined(paused, "bob", "work")
        seeds = [healthy.node.endpoint]
        async with (
            echoing(ann),
            stalled(paused.node),
            create_node(kind, seeds=seeds, wait_for_peers=False) as node,
        ):
            scope = scope_of(kind, node)
            with pytest.raises(TimeoutError, match=r"incomplete.*; nothing was sent"):
                await request_all(scope, "empty", 1, timeout=0.05)
            results, timeout_s = {}, 0.1
            while summary(results).get("ann") != 1:  # a busy machine needs longer
                timeout_s *= 2
                assert timeout_s < WAIT_S, results
                with suppress(TimeoutError):
                    results = await request_all(scope, "work", 1, timeout=timeout_s)
        unknown = results[Member("work", "", NodeId(""))]
        assert isinstance(unknown, TimeoutError)
        assert "the members of 'work' are incomplete" in str(unknown)


@async_test
async def test_invalid_call_raises_once_and_sends_nothing():
    async with nodes(1) as (node,):
        ann = await joined(node, "ann", "work")
        valid = {"node": node, "channel": "work", "data": 1, "timeout": WAIT_S}
        cases = [
            ({"node": ann}, ConfigError, "node must be a Node, .* or SyncScope, got Client"),
            ({"channel": ann.address}, InvalidNameError, "invalid channel"),
            ({"data": object()}, PayloadError, "cannot pack"),
            ({"data": bytes(17 << 20)}, PayloadTooLargeError, "the limit"),
            ({"timeout": None}, ConfigError, "timeout must be"),
            ({"headers": {"a": 1}}, ConfigError, "headers must be"),
            ({"exclude": "ann"}, ConfigError, "exclude must be"),
            ({"channel": "empty"}, NoMembersError, "'empty' has no member"),
            ({"exclude": ann}, NoMembersError, "'work' has no other member"),
            ({"node": Node()}, ClosedError, "not started"),
        ]
        for wrong, kind, text in cases:
            with pytest.raises(kind, match=text):
                await request_all(**valid | wrong)
            with pytest.raises(kind, match=text):
                await anext(request_each(**valid | wrong))
        for sharded in (False, True):
            await (scope := node.scope("closed", sharded=sharded)).close()
            with pytest.raises(ClosedError, match="closed"):
                await request_all(scope, "work", 1, timeout=WAIT_S)
        assert ann.pending == 0


@async_test
async def test_data_is_packed_once():
    packed = []
    codec = Codec(default=lambda value: packed.append(value) or "packed", object_hook=dict)
    async with nodes(1, codec=codec) as (node,):
        async with echoing(*[await joined(node, name, "work") for name in "abc"]):
            results = await request_all(node, "work", object(), timeout=WAIT_S)
        assert (summary(results), len(packed)) == (dict.fromkeys("abc", "packed"), 1)


@async_test
async def test_results_are_yielded_as_they_arrive_and_closing_keeps_them():
    async with nodes(2) as (here, there):
        ann, bob, _ = [await joined(there, name, "work") for name in ("ann", "bob", "cid")]
        results = request_each(here, "work", 1, timeout=NEVER_S)
        asking = asyncio.create_task(request_all(here, "work", 1, timeout=NEVER_S))
        for client in (bob, ann):
            step = asyncio.ensure_future(anext(results))
            for _ in range(2):
                (await message(client)).reply(client.id)
            assert summary(dict([await step])) == {client.id: client.id}
        await until(lambda: here.stats().counters["replies"] == 4)
        await here.close()
        assert summary({member: x async for member, x in results}) == {"cid": "ClosedError"}
        assert summary(await asking) == {"ann": "ann", "bob": "bob", "cid": "ClosedError"}


@pytest.mark.slow
@async_test
async def test_members_beyond_the_limits_wait_for_their_turn(monkeypatch):
    monkeypatch.setattr(scatter, "OPEN_PER_NODE_MAX", 3)
    async with nodes(2) as (here, hanging):
        clients = [await joined(here, f"a{n}", "work") for n in range(7)]
        silent = [await joined(hanging, f"h{n}", "work") for n in range(5)]
        async with echoing(*clients):
            asking = asyncio.ensure_future(request_all(here, "work", 1, timeout=2.0))
            # At the timeout, the requests expire in these queues.
            await until(lambda: [client.pending for client in silent] == [1, 1, 1, 0, 0])
            results = await asking
        expected = {c.id: 1 for c in clients} | {c.id: "TimeoutError" for c in silent}
        assert summary(results) == expected
        unsent = [m.id for m, result in results.items() if "nothing was sent" in str(result)]
        assert (unsent, open_questions(here)) == (["h3", "h4"], 0)


@async_test
async def test_members_that_are_not_asked_yet_when_the_node_drains_have_a_result(monkeypatch):
    monkeypatch.setattr(scatter, "OPEN_MAX", 1)
    monkeypatch.setattr("crdtpubsub._api.draining.FLUSH_SHARE", 1)  # no time for accepted work
    monkeypatch.setattr("crdtpubsub._api.draining.FLUSH_MAX_S", WAIT_S)
    async with nodes(1) as (node,):
        ann, bob = [await joined(node, name, "work") for name in ("ann", "bob")]
        asking = asyncio.create_task(request_all(node, "work", 1, timeout=NEVER_S))
        request = await message(ann)
        assert bob.pending == 0
        draining = asyncio.create_task(node.drain(timeout=WAIT_S))
        await until(lambda: core_of(node).status.sealed)
        with pytest.raises(ClosedError, match="draining"):
            await request_all(node, "work", 1, timeout=WAIT_S)
        request.reply(1)
        assert summary(await asking) == {"ann": 1, "bob": "ClosedError"}
        await draining


@async_test
async def test_cancelled_or_abandoned_call_leaves_nothing_open():
    async with nodes(2) as (here, there):
        clients = [await joined(there, name, "work") for name in "ab"]

        async def read_all():
            assert len([item async for item in request_each(here, "work", 1, timeout=WAIT_S)]) == 2

        async def attempt(cancelling):
            await cancelling(call())
            assert open_questions(here) == 0

        async with echoing(*clients):
            tasks = asyncio.all_tasks()
            for call in (lambda: request_all(here, "work", 1, timeout=WAIT_S), read_all):  # noqa: B007
                assert await cancelled_everywhere(attempt)
            await joined(there, "silent", "work")
            async for _ in request_each(here, "work", 1, timeout=NEVER_S):
                assert open_questions(here)
                assert asyncio.all_tasks() == tasks
                break
            await until(lambda: not open_questions(here) and asyncio.all_tasks() == tasks)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # interrupted before `run`
def test_interrupted_or_abandoned_blocking_call_leaves_nothing_open():
    with SyncNode("tcp://127.0.0.1:*") as node:
        ann = node.subscribe("work", id="ann")
        node.client("deaf", max_pending=0).join("work")
        worker = threading.Thread(target=lambda: [request.reply(1) for request in ann])
        worker.start()
        try:
            for call in (
                lambda: request_all(node, "work", 1, timeout=WAIT_S),
                lambda: [*request_each(node, "work", 1, timeout=WAIT_S)],
            ):
                for at in count():
                    if not interrupted(at, call):
                        break
                    assert open_questions(node) == 0, at
                assert at > 10
            node.client("silent").join("work")
            threads = threading.active_count()
            for _ in request_each(node, "work", 1, timeout=NEVER_S):
                assert open_questions(node)
                assert threading.active_count() <= threads + 1  # the node's log thread
                break
            assert open_questions(node) == 0
        finally:
            ann.client.leave("work")
            ann.close()
            worker.join()
