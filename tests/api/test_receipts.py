"""`Receipt.complete` and `check` report whether any member missed a message, and which."""

import pickle

import pytest

from crdtpubsub import ConfigError, UnreachableError
from tests.support.coroutines import async_test
from tests.support.nodes import nodes


@async_test
async def test_complete_receipt_passes_its_check() -> None:
    async with nodes(2) as [a, b]:
        own = a.client("own")
        for client in (own, a.client(), b.client(), b.client()):
            await client.join("room")
        for worker in (a.client(), b.client()):
            await worker.join("room", queue="workers")
        await a.wait_for("room", 6, timeout=10)
        receipt = await a.publish("room", 1, confirm=10)
        assert receipt.complete
        assert receipt.check() is receipt
        assert (await a.publish("room", 1, confirm=10, exclude=own)).complete
        assert (await a.send(b.client("inbox").address, 1, confirm=10)).complete
        assert not (await a.publish("room", 1)).complete


@async_test
async def test_check_names_missing_members_with_the_reason() -> None:
    async with nodes(3) as [a, b, c]:
        await b.client().join("room")
        await b.client(max_pending=1).join("room")
        await c.client(max_pending=1).join("room")
        await a.client(max_pending=1).join("room", queue="workers")
        await c.client().join("room", queue="auditors")  # accepts, which must not hide the refusal
        await a.wait_for("room", 5, timeout=10)
        assert (await a.publish("room", 1, confirm=10)).complete
        receipt = await a.publish("room", 2, confirm=10)
        assert not receipt.complete
        for same in (receipt, pickle.loads(pickle.dumps(receipt))):
            with pytest.raises(UnreachableError) as raised:
                same.check()
            prefix, _, missing = str(raised.value).partition(": ")
            assert prefix == "not delivered to all members"
            assert set(missing.split("; ")) == {
                "node 'n1': delivered to 1 of 2 clients",
                "node 'n2': full queue",
                "queue group 'workers': full queue",
            }


@async_test
async def test_check_needs_a_confirmed_publish() -> None:
    async with nodes(1) as [a]:
        await a.client().join("room")
        with pytest.raises(ConfigError, match="with confirm="):
            (await a.publish("room", 1)).check()
