"""`publish(confirm=)` and `send`: the receipt reports what happened to the message."""

import asyncio

import pytest

from crdtpubsub import Address, ConfigError, Exit, Message, Node, NodeId, Outcome, Receipt
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until


@async_test
async def test_confirmed_message_closes_no_client_with_a_full_queue() -> None:
    async with nodes(2) as [a, b]:
        client = b.client("strict", max_pending=1, overflow="close")
        await client.join("room")
        await a.wait_for("room", 1, timeout=10)
        await a.publish("room", 1, confirm=10)
        assert (await a.publish("room", 2, confirm=10)).owners == {b.id: Outcome.REFUSED_FULL}
        assert not client.closed


@async_test
async def test_confirmed_message_to_a_former_member_is_refused() -> None:
    async with nodes(2) as [a, b]:
        ann = b.client("ann")
        await ann.join("room")
        [member] = await a.wait_for("room", 1, timeout=10)
        await ann.leave("room")
        nobody = Receipt(0, {b.id: Outcome.REFUSED_NOBODY})
        assert await a.send(member, 1, confirm=10) == nobody
        assert await b.send(member, 1, confirm=10) == nobody
        assert await b.send(member, 1) == nobody
        await ann.close()
        assert await a.send(ann.address, 1, confirm=10) == nobody
        assert await b.send(ann.address, 1, confirm=10) == nobody
        stranger = Address(NodeId("1" * 32), "x")
        for confirm in (None, 1.0):
            receipt = await a.send(stranger, 1, confirm=confirm)
            assert receipt == Receipt(0, {stranger.node: Outcome.REFUSED_NO_LINK})


@async_test
async def test_exit_and_a_confirmed_message_keep_their_order() -> None:
    async with nodes(2) as [a, b]:
        ann = b.client("ann")
        await ann.join("room")
        await a.wait_for("room", 1, timeout=10)
        assert (await a.publish("room", 1, confirm=10)).members == 1
        assert await a.del_channel("room") == 1
        items = [await ann.get(timeout=10), await ann.get(timeout=10)]
        assert isinstance(items[0], Message)
        assert items[1] == Exit("room", "removed")


@async_test
async def test_invalid_confirm_arguments_are_refused_before_sending() -> None:
    async with nodes(1) as [node]:
        for confirm in (0, -1, float("nan"), float("inf")):
            with pytest.raises(ConfigError, match="positive number of seconds"):
                await node.publish("room", 1, confirm=confirm)
        with pytest.raises(ConfigError, match=r"Address\.parse"):
            await node.send("ann@home", 1)  # type: ignore[arg-type]
        for text in ("", "ann", "ann@", "@" + "0" * 32, "ann@" + "g" * 32, "a\n@" + "0" * 32):
            with pytest.raises(ConfigError, match="text must be the result of"):
                Address.parse(text)
        tricky = Address(node.id, "a@b")
        assert Address.parse(str(tricky)) == tricky


@pytest.mark.slow
@async_test
async def test_message_read_before_close_is_reported_as_delivered() -> None:
    """The acknowledgement leaves before the goodbye of the closing reader."""

    async def read(node: Node) -> None:
        async with node, node.subscribe("room", id="ann") as messages:
            assert (await messages.get(timeout=WAIT_S)).data == "bye"

    async with Node("tcp://127.0.0.1:*") as node:
        for _ in range(20):
            reading = asyncio.create_task(read(Node(seeds=[node.endpoint])))
            await node.wait_for("room", timeout=WAIT_S)
            receipt = await node.publish("room", "bye", confirm=WAIT_S)
            await reading
            assert [*receipt.owners.values()] == ["delivered"]
            await until(lambda: not node.count("room"))
