"""After `close`, each public name behaves as listed here. Calls also raise before the start, and
in a forked child.
"""

import inspect
from functools import partial

import pytest

from crdtpubsub import (
    Client,
    ClosedError,
    ConfigError,
    Node,
    Scope,
    Subscription,
    SyncClient,
    SyncNode,
    SyncScope,
    SyncSubscription,
)
from tests.support.adapters import create_node, unwrap
from tests.support.coroutines import async_test
from tests.support.nodes import at_once, in_a_child, message

pytestmark = pytest.mark.net

CLOSED = "raises ClosedError"
SCOPE = {
    "add_channel": (lambda o, _: o.add_channel("room"), CLOSED),
    "channels": (lambda o, _: o.channels(), CLOSED),
    "client": (lambda o, _: o.client("new"), CLOSED),
    "converged": (lambda o, _: o.converged(timeout=5), CLOSED),
    "count": (lambda o, _: o.count("room"), CLOSED),
    "del_channel": (lambda o, _: o.del_channel("room"), CLOSED),
    "join": (lambda o, c: o.join("room", c), CLOSED),
    "join_many": (lambda o, c: o.join_many([("room", c)]), CLOSED),
    "leave": (lambda o, c: o.leave("room", c), CLOSED),
    "leave_many": (lambda o, c: o.leave_many([("room", c)]), CLOSED),
    "local_channels": (lambda o, _: o.local_channels(), CLOSED),
    "local_members": (lambda o, _: o.local_members("room"), CLOSED),
    "members": (lambda o, _: o.members("room"), CLOSED),
    "node": (lambda o, _: o.node is not None, True),
    "publish": (lambda o, _: o.publish("room", 1), CLOSED),
    "publish_nowait": (lambda o, _: o.publish_nowait("room", 1), CLOSED),
    "request": (lambda o, _: o.request("room", 1, timeout=5), CLOSED),
    "send": (lambda o, c: o.send(c.address, 1), CLOSED),
    "subscribe": (lambda o, _: o.subscribe("room"), CLOSED),
    "events": (lambda o, _: o.events() is not None, True),
    "stats": (lambda o, _: o.stats(), CLOSED),
    "synced": (lambda o, _: o.synced(timeout=5), CLOSED),
    "met": (lambda o, _: o.met(timeout=5), CLOSED),
    "token": (lambda o, _: o.token(), CLOSED),
    "wait_for": (lambda o, _: o.wait_for("room", 1, timeout=5), CLOSED),
    "watch": (lambda o, _: o.watch("room") is not None, True),
    "watch_channels": (lambda o, _: o.watch_channels().get(timeout=5), CLOSED),
    "close": (lambda o, _: o.close(), None),
    "name": (lambda o, _: bool(o.name), True),
}

NODE = {
    **SCOPE,
    "codec": (lambda o, _: o.codec, None),
    "config": (lambda o, _: o.config.resume_s, 60.0),
    "connected": (lambda o, _: o.connected, False),
    "drain": (lambda o, _: o.drain(), CLOSED),
    "draining": (lambda o, _: o.draining, True),
    "endpoint": (lambda o, _: bool(o.endpoint), True),
    "flush": (lambda o, _: o.flush(), CLOSED),
    "from_env": (lambda o, _: type(o).from_env() is not None, True),  # makes another one
    "healthy": (lambda o, _: o.healthy, False),
    "id": (lambda o, _: len(o.id), 32),
    "peers": (lambda o, _: o.peers(), CLOSED),
    "scope": (lambda o, _: o.scope("other"), CLOSED),
    "set_shared_codec": (lambda o, _: callable(type(o).set_shared_codec), True),
    "set_shared_config": (lambda o, _: callable(type(o).set_shared_config), True),
    "shared": (lambda o, _: callable(type(o).shared), True),  # another one, which runs on
    "stop": (lambda o, _: o.stop(), None),
    "start": (lambda o, _: o.start(), "raises ConfigError"),  # a node runs once
}

CLIENT = {
    "address": (lambda o, _: str(o.address)[:4], "ann@"),
    "channels": (lambda o, _: o.channels, ()),
    "close": (lambda o, _: o.close(), None),
    "closed": (lambda o, _: o.closed, True),
    "dropped": (lambda o, _: o.dropped, 0),
    "get": (lambda o, _: o.get(timeout=5), CLOSED),
    "get_many": (lambda o, _: o.get_many(timeout=5), CLOSED),
    "handle": (lambda o, _: o.handle(len), None),
    "id": (lambda o, _: o.id, "ann"),
    "join": (lambda o, _: o.join("room"), CLOSED),
    "leave": (lambda o, _: o.leave("room"), CLOSED),
    "meta": (lambda o, _: o.meta("room"), CLOSED),
    "node": (lambda o, _: o.node is not None, True),
    "pending": (lambda o, _: o.pending, 0),
    "pending_bytes": (lambda o, _: o.pending_bytes, 0),
    "update": (lambda o, _: o.update("room", meta=1), CLOSED),
}

SUBSCRIPTION = {
    "close": (lambda o, _: o.close(), None),
    "get": (lambda o, _: o.get(timeout=5), CLOSED),
    "get_many": (lambda o, _: o.get_many(timeout=5), CLOSED),
    "handle": (lambda o, _: o.handle(len), None),
}


async def outcome(call, of, client):
    try:
        result = call(of, client)
        return await result if inspect.isawaitable(result) else result
    except (ClosedError, ConfigError) as error:
        assert isinstance(error, ConfigError) or "closed" in str(error)  # noqa: PT017
        return f"raises {type(error).__name__}"


async def outcomes(table, of, client):
    actual = {name: await outcome(call, of, client) for name, (call, _) in table.items()}
    assert actual == {name: expected for name, (_, expected) in table.items()}


@async_test
async def test_closed_node():
    node = Node("tcp://127.0.0.1:*", name="n")
    async with node:
        ann, other = node.client("ann"), node.scope("other")
        ben = other.client("ben")
        messages = await node.subscribe("room")
    await outcomes(NODE, node, ann)
    await outcomes(SCOPE, other, ben)
    await outcomes(CLIENT, ann, ann)
    await outcomes(SUBSCRIPTION, messages, ann)
    assert [notice async for notice in node.events()] == []
    assert [item async for item in ann] == []
    assert [item async for item in messages] == []


@async_test
async def test_closed_blocking_node():
    with SyncNode("tcp://127.0.0.1:*", name="n") as node:
        ann, other = node.client("ann"), node.scope("other")
        ben = other.client("ben")
        messages = node.subscribe("room")
    await outcomes(NODE, node, ann)
    await outcomes(SCOPE, other, ben)
    await outcomes(CLIENT, ann, ann)
    await outcomes(SUBSCRIPTION, messages, ann)
    assert (list(node.events()), list(ann), list(messages)) == ([], [], [])


NEED_A_CLIENT = ("join", "join_many", "leave", "leave_many")


def rejected_calls(table, of, client, skipped=()):
    """Return the calls that raise after `close`. A watch may be opened before the start."""

    def make(call):
        result = call(of, client)
        return at_once(result) if inspect.iscoroutine(result) else result

    names = [
        name
        for name in table
        if table[name][1] == CLOSED and name not in ("watch_channels", *skipped)
    ]
    return [partial(make, table[name][0]) for name in names]


@pytest.mark.parametrize("kind", [Node, SyncNode])
def test_node_that_has_not_started(kind):
    with SyncNode() as other:
        for call in rejected_calls(NODE, kind(), other.client(), skipped=NEED_A_CLIENT):
            with pytest.raises(
                ClosedError, match=r"not started; use `async with Node.* `with Sync"
            ):
                call()


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@async_test
async def test_node_of_the_parent_process(kind):
    async with create_node(kind) as node, Node(seeds=[node.endpoint]) as other:
        client = node.client()
        await client.join("room")
        await node.publish("room", "before")
        ann = unwrap(client)
        calls = rejected_calls(NODE, unwrap(node), ann) + rejected_calls(CLIENT, ann, ann)
        assert in_a_child(calls) == ["ForkedError"] * len(calls)
        await other.publish("room", "after")
        assert [(await message(client)).data for _ in range(2)] == ["before", "after"]


@pytest.mark.parametrize(
    ("kinds", "table"),
    [
        ((Node, SyncNode), NODE),
        ((Scope, SyncScope), SCOPE),
        ((Client, SyncClient), CLIENT),
        ((Subscription, SyncSubscription), SUBSCRIPTION),
    ],
)
def test_tables_name_every_public_method(kinds, table):
    for kind in kinds:
        public = {name for name in dir(kind) if not name.startswith("_")}
        assert public - table.keys() == set(), kind
