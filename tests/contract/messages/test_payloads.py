"""Data and headers arrive unchanged at any size, and each subscriber gets its own copy."""

import asyncio
import copy
import pickle
import random
from decimal import Decimal
from itertools import product
from uuid import UUID

import msgpack
import pytest

from crdtpubsub import (
    Codec,
    Config,
    ConfigError,
    Node,
    PayloadError,
    PayloadTooLargeError,
    SyncNode,
)
from tests.conftest import NIGHTLY
from tests.contract.helpers import data_of
from tests.contract.messages.helpers import ANY_PORT, read
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, joined, message, nodes, until
from tests.support.ports import free_port
from tests.support.samples import AT, ORDER, STANDARD, Color

pytestmark = pytest.mark.net

MIB = 2**20


@async_test
async def test_each_call_carries_its_headers(setup):
    def trace(number):
        return {"traceparent": f"00-{'ab' * 16}-{number:016x}-01", "baggage": "k=v," * 2000}

    async with setup.scopes(2) as [here, there]:
        ann = await joined(there, "ann", "room")
        (member,) = await here.wait_for("room", timeout=WAIT_S)
        await here.publish("room", 0, headers=trace(0))
        here.publish_nowait("room", 1, headers=(reused := trace(1)))
        reused["traceparent"] = "changed after the call"
        await here.publish("room", 2, headers=trace(2), confirm=WAIT_S)
        await here.send(ann.address, 3, headers=trace(3))
        await here.send(member, 4, headers=trace(4), confirm=WAIT_S)
        for number in range(5):
            got = await message(ann)
            assert (got.data, got.headers) == (number, trace(number))
            assert got.size_bytes == len(got.payload) + sum(map(len, sum(got.headers.items(), ())))


@async_test
async def test_invalid_payloads_are_rejected():
    async with Node() as node:
        client = node.client()
        await client.join("room")
        circle = []
        circle.append(circle)
        for data in (object(), {1, 2}, circle, 2**64, "\ud800", [msgpack.Timestamp(1)]):
            with pytest.raises(PayloadError):
                await node.publish("room", data)
            with pytest.raises(PayloadError):
                node.publish_nowait("room", data)
            with pytest.raises(PayloadError):
                await node.join("hall", client, meta=data)
        with pytest.raises(PayloadTooLargeError, match="payload is 16777221 bytes"):
            await node.publish("room", b"x" * 2**24)
        with pytest.raises(ConfigError, match="headers"):
            await node.publish("room", 1, headers={"a": "\ud800"})
        assert client.pending == 0
        await node.publish("room", "still usable")
        assert (await message(client)).data == "still usable"


@pytest.mark.slow
@async_test
async def test_longest_payloads_in_a_row_arrive_whole(setup):
    """With its header, each is longer than a send buffer, so the publisher must wait in between."""
    async with setup.scopes(2) as [here, there]:
        client = await joined(there, "ann", "room")
        longest = random.Random(1).randbytes(16 * MIB - 5)
        payloads = [bytes(500_000), longest, longest[::-1]]
        for payload in payloads:
            await here.publish("room", payload)
        assert await read(client, 3) == payloads


@pytest.mark.slow
@pytest.mark.timeout(300)
@async_test
async def test_large_message_on_a_slow_connection_makes_no_node_look_dead():
    """At 1 Mbit/s it takes four seconds, and nightly longer than `resume_s`."""
    size_bytes = 8 * MIB if NIGHTLY else MIB // 2
    ports = free_port(), free_port()
    async with (
        Line(ports[0], bytes_per_s=125_000) as to_here,
        Line(ports[1], bytes_per_s=125_000) as to_there,
        Node(f"tcp://127.0.0.1:{ports[0]}", advertise=to_here.endpoint) as here,
        Node(
            f"tcp://127.0.0.1:{ports[1]}", advertise=to_there.endpoint, seeds=[to_here.endpoint]
        ) as there,
    ):
        reader = await joined(there, "reader", "room")
        await here.wait_for("room", timeout=WAIT_S)
        await here.publish("room", bytes(size_bytes))
        await here.publish("room", "after it")
        await here.client().join("hall", wait=False)
        states = set()

        def has_arrived():
            states.update(peer.state for node in (here, there) for peer in node.peers())
            return reader.pending == 2

        await until(has_arrived, timeout=240, poll_s=0.05)
        assert await read(reader, 2) == [bytes(size_bytes), "after it"]
        await there.wait_for("hall", timeout=WAIT_S)
        # A line that stalls for as long as a probe may take justifies a suspicion, but no more.
        has_stalled = max(to_here.late_s, to_there.late_s) >= Config().probe_timeout_min_s
        assert states <= ({"alive", "suspect"} if has_stalled else {"alive"})
        for counters in (here.stats().counters, there.stats().counters):
            assert has_stalled or not counters.get("refuted")
            for name in ("returned", "dropped_publications", "assemblies_dropped"):
                assert not counters.get(name), name


# ---------------------------------------------------------------- each subscriber's own copy


async def read_in_parts(subscription, at_most, count):
    messages = []
    while len(messages) < count:
        if at_most is None:
            messages.append(await subscription.get(timeout=WAIT_S))
        else:
            messages += await subscription.get_many(at_most, timeout=WAIT_S)
    return messages


@pytest.mark.parametrize("codec", [None, Codec.standard()], ids=["plain", "codec"])
@pytest.mark.parametrize("size", [1, 2], ids=["same node", "other node"])
@async_test
async def test_edits_of_one_subscriber_do_not_reach_the_others(size, codec):
    value = UUID(int=7) if codec else 7
    async with nodes(size, codec=codec) as cluster:
        here, there = cluster[0], cluster[-1]
        readers = [await there.subscribe("orders") for _ in range(2)]
        readers.append(await there.subscribe(pattern="orders"))
        for count, at_most in product((1, 20), (None, 3, 1000)):
            for options in (
                {},
                {"headers": {"by": "ann"}},
                {"confirm": WAIT_S},
                {"max_age_s": 600},
            ):
                sent = [{"items": [value, number]} for number in range(count)]
                await asyncio.gather(*[here.publish("orders", data, **options) for data in sent])
                for reader in readers:
                    messages = await read_in_parts(reader, at_most, count)
                    assert data_of(messages) == sent
                    for got in messages:
                        assert got.headers == options.get("headers", {})
                        got.data["items"].clear()
                        got.headers["seen"] = "yes"
                        assert got.data == {"items": []}


def test_each_read_of_metadata_returns_new_data():
    with SyncNode() as node, node.subscribe("room", meta={"roles": ["guest"]}) as room:
        node.members("room")[0].meta["roles"].append("admin")
        room.client.meta("room")["roles"].append("admin")
        assert node.members("room")[0].meta == room.client.meta("room") == {"roles": ["guest"]}


# ---------------------------------------------------------------- codecs


@async_test
async def test_nodes_with_and_without_a_codec_exchange_messages():
    async with (
        Node(ANY_PORT, codec=STANDARD) as here,
        Node(seeds=[here.endpoint], codec=STANDARD) as there,
        Node(seeds=[here.endpoint]) as plain,
    ):
        watch = there.watch("room")
        await anext(watch)
        clients = {node: node.client() for node in (here, there, plain)}
        for client in clients.values():
            await client.join("room")
        for node in clients:
            await node.wait_for("room", 3, timeout=WAIT_S)
        await clients[here].update("room", meta={"since": AT})
        await clients[here].update("room", meta={"color": Color.RED}, merge=True)
        meta = {"since": AT, "color": Color.RED}
        assert clients[here].meta("room") == meta
        await here.synced(timeout=WAIT_S)
        assert [m.meta for m in there.members("room") if m.meta] == [meta]
        assert [m.meta for m in there.members("room", include_down=True) if m.meta] == [meta]
        assert [m.meta["color"]["value"] for m in plain.members("room") if m.meta] == ["red"]
        assert set(there.members("room")) == set(plain.members("room"))
        async with asyncio.timeout(WAIT_S):
            while [m.meta for m in (await anext(watch)).updated] != [meta]:
                pass

        # One at a time, many in a row, with headers, confirmed, and to one client.
        for n in range(300):
            here.publish_nowait("room", [n, ORDER])
        await here.publish("room", [300, ORDER], headers={"a": "b"})
        await here.publish("room", [301, ORDER], confirm=WAIT_S)
        for n in range(302):
            for node, client in clients.items():
                got = await message(client)
                assert got.data[0] == n
                order = got.data[1]
                assert order["$type"] == "Order" if node is plain else order == ORDER
        await here.send(clients[there].address, ORDER)
        got = await message(clients[there])
        assert got.data == pickle.loads(pickle.dumps(got)).data == ORDER
        assert repr(got).startswith("Message(Order(")

        await clients[there].join("desk", queue="workers")
        await here.wait_for("desk", timeout=WAIT_S)
        await here.publish("desk", ORDER)
        assert (await message(clients[there])).data == ORDER
        asking = asyncio.create_task(here.request("desk", Color.RED, timeout=WAIT_S))
        question = await message(clients[there])
        assert question.data is pickle.loads(pickle.dumps(question)).data is Color.RED
        question.reply({"sold": Decimal(2)})
        assert (await asking).data == {"sold": Decimal(2)}
        with pytest.raises(PayloadError, match="cannot pack Order"):
            await plain.publish("room", ORDER)


def test_exception_in_a_codec_function_is_the_cause_of_the_error():
    def fail(_):
        raise LookupError("no such thing")

    with SyncNode(codec=Codec(fail, fail)) as node, node.subscribe("room") as messages:
        with pytest.raises(PayloadError, match="cannot pack set: no such thing") as raised:
            node.publish("room", {1})
        assert isinstance(raised.value.__cause__, LookupError)
        node.publish("room", {})
        got = messages.get(timeout=WAIT_S)
        with pytest.raises(PayloadError, match="LookupError: no such thing"):
            got.data  # noqa: B018
        assert got.payload == b"\x80"


# ---------------------------------------------------------------- a message as an object


def pickled(value):
    return pickle.loads(pickle.dumps(value))


COPIES = [copy.copy, copy.deepcopy, pickled]


@async_test
async def test_copy_of_a_request_can_reply_but_not_in_another_process():
    async with nodes(1) as [node]:
        client = node.client()
        for copied in COPIES:
            asking = asyncio.create_task(node.request(client.address, 7, timeout=WAIT_S))
            question = await message(client)
            made = copied(question)
            assert (made.data, made.channel, made.sender) == (7, question.channel, node.id)
            if copied is pickled:
                assert not made.wants_reply
                with pytest.raises(ConfigError, match="another process received"):
                    made.reply("from elsewhere")
                made = question
            assert made.wants_reply
            assert await made.reply("done")
            assert (await asking).data == "done"
            assert not question.wants_reply
            with pytest.raises(ConfigError, match="already answered"):
                question.reply("again")
