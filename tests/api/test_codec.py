"""`Node(codec=...)`: custom types are sent as plain data, and restored where possible."""

import asyncio
import pickle
from decimal import Decimal

import pytest

from crdtpubsub import Codec, Node, PayloadError, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message
from tests.support.samples import AT, ORDER, STANDARD, Color


@pytest.mark.slow
@async_test
async def test_nodes_with_and_without_a_codec_exchange_messages() -> None:
    async with (
        Node("tcp://127.0.0.1:*", codec=STANDARD) as here,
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


def test_function_of_a_codec_may_publish() -> None:
    """A log handler may do so, and reusing the busy packer would mix the two messages."""

    def default(value: object) -> object:
        node.publish("log", ["packing", value if isinstance(value, str) else "?"])
        return sorted(value) if isinstance(value, set) else STANDARD.default(value)

    codec = Codec(default, lambda table: {**table, "seen": True})
    with SyncNode(codec=codec) as node, node.subscribe("room", "log") as messages:
        node.publish("room", {"ids": {2, 1}, "at": AT})
        assert [messages.get(timeout=WAIT_S).data for _ in range(3)] == [
            ["packing", "?"],
            ["packing", "?"],
            {"ids": [1, 2], "at": {**STANDARD.default(AT), "seen": True}, "seen": True},
        ]


def test_exception_in_a_codec_function_is_the_cause_of_the_error() -> None:
    def fail(_: object) -> object:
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
