"""In a job that a drain waits for, each public name behaves as listed here."""

import asyncio
import inspect
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from crdtpubsub import (
    ChannelChange,
    Client,
    CrdtPubSubError,
    Exit,
    Message,
    Node,
    Scope,
    Snapshot,
    Subscription,
)
from tests.contract.setups import also_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, message, until

pytestmark = pytest.mark.net

CLOSED = "raises ClosedError"
NO_MEMBER = "raises ConfigError"
WAIT = {"timeout": WAIT_S}
META = {"load": 1}


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


async def then(call, check):
    return check(await result_of(call))


async def arrives(w, call):
    """Return what the peer's client receives through `call`."""
    await result_of(call)
    return (await message(w.boss)).data


async def answered(w, call):
    asking = asyncio.ensure_future(call)
    (await message(w.boss)).reply("yes")
    return await asking


async def answer_of(asking, answer):
    assert await answer
    return (await asking).data


async def watches_channels(w):
    return w.is_sharded or await first_item(w.scope.watch_channels()) is ChannelChange


async def first_item(watch):
    async with watch:
        return type(await anext(watch))


async def listen(w):
    """A temporary channel, such as one for the results of subtasks."""
    options = {"outlives_drain": True, "meta": 1}
    async with await result_of(w.scope.subscribe("stop", **options)) as stop:
        await stop.client.update("stop", meta=2)
        await w.there.wait_for("stop", **WAIT)
        await w.there.publish("stop", "now")
        return (await stop.get(**WAIT)).data, stop.client.meta("stop")


def ids(members):
    return [member.id for member in members]


# `w` is the worker of `draining_worker`. The calls run in this order. A key begins with a public
# name, and further words name a case.
CLIENT = {
    "update": (lambda w: w.client.update("jobs", meta={"load": 2}), None),
    "update merge": (lambda w: w.client.update("jobs", meta={"busy": True}, merge=True), None),
    "update None": (lambda w: w.client.update("jobs", meta=None), None),
    "update never joined": (lambda w: w.client.update("results", meta=1), NO_MEMBER),
    "update left before": (lambda w: w.spare.update("left", meta=1), NO_MEMBER),
    "update removed before": (lambda w: w.spare.update("removed", meta=1), NO_MEMBER),
    "meta": (lambda w: w.client.meta("jobs"), META),
    "meta without any": (lambda w: w.spare.meta("plain"), None),
    "meta invisible": (lambda w: w.spare.meta("invisible"), None),
    "meta of another client's channel": (lambda w: w.spare.meta("jobs"), NO_MEMBER),
    "address": (lambda w: w.client.address.client, "worker"),
    "channels": (lambda w: w.client.channels, ()),
    "closed": (lambda w: w.client.closed, False),
    "dropped": (lambda w: w.client.dropped, 0),
    "node": (lambda w: w.client.node.name, "n0"),
    "pending": (lambda w: w.client.pending, 2),
    "pending_bytes": (lambda w: w.client.pending_bytes > 0, True),
    "get": (lambda w: w.spare.get(**WAIT), Exit("removed", "removed")),
    "get_many": (lambda w: w.spare.get_many(timeout=0), "raises TimeoutError"),
    "join": (lambda w: w.client.join("more"), CLOSED),
    "join again": (lambda w: w.client.join("jobs", meta=2), CLOSED),
    "leave": (lambda w: w.client.leave("jobs"), False),
}

SCOPE = {
    "wait_for": (lambda w: then(w.scope.wait_for("results", **WAIT), ids), ["boss"]),
    "members": (lambda w: ids(w.scope.members("results")), ["boss"]),
    "count": (lambda w: w.scope.count("results"), 1),
    "local_members": (lambda w: w.scope.local_members("jobs"), ()),
    "local_channels": (lambda w: w.scope.local_channels(), ()),
    "channels": (lambda w: w.is_sharded or w.scope.channels() == ("results",), True),
    "watch": (lambda w: first_item(w.scope.watch("results")), Snapshot),
    "watch_channels": (watches_channels, True),
    "publish": (lambda w: arrives(w, w.scope.publish("results", 1)), 1),
    "publish key": (lambda w: arrives(w, w.scope.publish("results", 2, key="k")), 2),
    "publish confirm": (lambda w: arrives(w, w.scope.publish("results", 3, confirm=WAIT_S)), 3),
    "publish exclude": (lambda w: arrives(w, w.scope.publish("results", 4, exclude=w.client)), 4),
    "publish_nowait": (lambda w: arrives(w, w.scope.publish_nowait("results", 5)), 5),
    "token": (lambda w: arrives(w, w.scope.publish("results", 6, after=w.scope.token())), 6),
    "send": (lambda w: arrives(w, w.scope.send(w.boss.address, 7)), 7),
    "request": (
        lambda w: then(answered(w, w.scope.request("results", 8, **WAIT)), lambda x: x.data),
        "yes",
    ),
    "request own channel": (lambda w: w.scope.request("jobs", 9, **WAIT), "raises NoMembersError"),
    "synced": (lambda w: w.scope.synced(**WAIT), None),
    "met": (lambda w: then(w.scope.met(**WAIT), len), 1),
    "converged": (lambda w: w.scope.converged(**WAIT), ()),
    "add_channel": (lambda w: w.scope.add_channel("kept"), None),
    "add_channel lasting": (
        lambda w: None if w.is_sharded else w.scope.add_channel("kept", outlives_node=True),
        None,
    ),
    "join remote": (lambda w: w.scope.join("room", w.boss.address), None),
    "leave remote": (lambda w: w.scope.leave("room", w.boss.address), True),
    "del_channel": (lambda w: w.scope.del_channel("kept"), 0),
    "leave": (lambda w: w.scope.leave("jobs", w.client), False),
    "leave_many": (lambda w: w.scope.leave_many(iter([("jobs", w.client)])), 0),
    "join": (lambda w: w.scope.join("more", w.client), CLOSED),
    "join_many": (lambda w: w.scope.join_many(iter([("more", w.client)])), CLOSED),
    "client": (lambda w: w.scope.client(), CLOSED),
    "subscribe": (lambda w: w.scope.subscribe("more"), CLOSED),
    "subscribe outlives_drain": (listen, ("now", 2)),
    "events": (lambda w: w.scope.events() is not None, True),
    "stats": (lambda w: w.scope.stats().counters["requests_received"], 2),
    "node": (lambda w: w.scope.node.name, "n0"),
}

NODE = {
    "flush": (lambda w: w.node.flush(), None),
    "peers": (lambda w: len(w.node.peers()), 1),
    "connected": (lambda w: w.node.connected, True),
    "draining": (lambda w: w.node.draining, True),
    "healthy": (lambda w: w.node.healthy, True),
    "drain": (lambda w: w.node.drain(timeout=3600, wait=False), None),
    "scope": (lambda w: w.node.scope("other").name, "other"),
    "close of a scope": (lambda w: w.node.scope("other").close(), None),
}

SUBSCRIPTION = {
    "get": (lambda w: then(w.jobs.get(**WAIT), w.requests.append), None),
    "get_many": (lambda w: then(w.jobs.get_many(**WAIT), w.requests.extend), None),
    "close": (lambda w: w.jobs.close(), None),
    "handle": (lambda w: w.jobs.handle(len), None),
}

MESSAGE = {
    "data": (lambda w: [request.data for request in w.requests], [0, 1]),
    "headers": (lambda w: w.requests[0].headers, {}),
    "age_s": (lambda w: w.requests[0].age_s >= 0, True),
    "size_bytes": (lambda w: w.requests[0].size_bytes > 0, True),
    "wants_reply": (lambda w: w.requests[0].wants_reply, True),
    "redelivered": (lambda w: w.job.redelivered, False),
    "ack": (lambda w: w.job.ack(), None),
    "nack": (lambda w: w.job.nack(), None),
    "reply": (lambda w: answer_of(w.calls[0], w.requests[0].reply("done")), "done"),
    "fail": (lambda w: answer_of(w.calls[1], w.requests[1].fail("no")), "raises RemoteError"),
}

TABLES = {
    Client: CLIENT,
    Scope: SCOPE,
    Node: NODE,
    Subscription: SUBSCRIPTION,
    Message: MESSAGE,
}


@asynccontextmanager
async def draining_worker(setup):
    """Yield a worker in the middle of a job, with two queued requests. Its drain has left."""
    async with setup.scopes(2) as (scope, there):
        w = SimpleNamespace(scope=scope, there=there, node=scope.node, requests=[], calls=[])
        w.is_sharded = setup.name == "sharded"
        w.boss = await joined(there, "boss", "results")
        w.jobs = await scope.subscribe("jobs", id="worker", queue="workers", meta={"load": 0})
        w.client = w.jobs.client
        await w.client.update("jobs", meta=META)
        w.spare = await joined(scope, "spare", "plain", "left", "removed")
        await w.spare.join("invisible", visible=False)
        await w.spare.leave("left")
        await scope.del_channel("removed")
        await scope.publish("jobs", "the job")
        loop = iter(w.jobs.blocking) if setup.name == "blocking" else aiter(w.jobs)
        w.job = next(loop) if setup.name == "blocking" else await anext(loop)
        assert w.job.data == "the job"
        await there.wait_for("jobs", **WAIT)
        for number in range(2):
            w.calls.append(asyncio.create_task(there.request("jobs", number, timeout=3600)))
            await until(lambda: w.client.pending == len(w.calls))
        await w.node.drain(timeout=3600, wait=False)
        await until(lambda: not w.client.channels and not there.count("jobs"))
        try:
            yield w
        finally:
            for call in w.calls:
                call.cancel()
            await asyncio.gather(*w.calls, return_exceptions=True)


async def assert_outcomes(table, w):
    actual = {}
    for name, (call, _) in table.items():
        try:
            actual[name] = await result_of(call(w))
        except (CrdtPubSubError, TimeoutError) as error:
            actual[name] = f"raises {type(error).__name__}"
    assert actual == {name: expected for name, (_, expected) in table.items()}


@also_on("sharded", "blocking")
@async_test
async def test_calls_of_a_job(setup):
    async with draining_worker(setup) as w:
        for table in TABLES.values():
            await assert_outcomes(table, w)


def test_tables_name_every_public_method():
    constants = {"channel", "codec", "config", "endpoint", "id", "name", "payload", "sender"}
    lifecycle = {"from_env", "set_shared_codec", "set_shared_config", "shared", "start", "stop"}
    also_covered_by = {Node: SCOPE, Scope: NODE, Client: SUBSCRIPTION}
    for kind, table in TABLES.items():
        named = {key.split()[0] for key in (*table, *also_covered_by.get(kind, ()))}
        public = {name for name in dir(kind) if not name.startswith("_")}
        assert public - named - constants - lifecycle == set(), kind
