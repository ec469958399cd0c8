"""A receipt says who has a message and who lacks it, also if members change or a node is silent."""

import asyncio
import pickle

import pytest

from crdtpubsub import (
    Address,
    ConfigError,
    Node,
    NoMembersError,
    Outcome,
    Receipt,
    UnreachableError,
)
from tests.contract.messages.helpers import ANY_PORT, read
from tests.contract.setups import only_on
from tests.support.coroutines import async_test
from tests.support.faults import hide, io_thread_busy, stalled
from tests.support.nodes import PATIENT, WAIT_S, joined, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_complete_receipt_passes_its_check(setup):
    async with setup.scopes(2) as [a, b]:
        own = a.client("own")
        for client in (own, a.client(), b.client(), b.client()):
            await client.join("room")
        for worker in (a.client(), b.client()):
            await worker.join("room", queue="workers")
        await a.wait_for("room", 6, timeout=WAIT_S)
        receipt = await a.publish("room", 1, confirm=WAIT_S)
        assert receipt.complete
        assert receipt.check() is receipt
        assert (await a.publish("room", 1, confirm=WAIT_S, exclude=own)).complete
        assert (await a.send(b.client("inbox").address, 1, confirm=WAIT_S)).complete
        unconfirmed = await a.publish("room", 1)
        assert not unconfirmed.complete
        with pytest.raises(ConfigError, match="with confirm="):
            unconfirmed.check()


@async_test
async def test_check_names_missing_members_with_the_reason(setup):
    async with setup.scopes(3) as [a, b, c]:
        await b.client().join("room")
        await b.client(max_pending=1).join("room")
        await c.client(max_pending=1).join("room")
        await a.client(max_pending=1).join("room", queue="workers")
        await c.client().join("room", queue="auditors")  # accepts, which must not hide the refusal
        await a.wait_for("room", 5, timeout=WAIT_S)
        assert (await a.publish("room", 1, confirm=WAIT_S)).complete
        receipt = await a.publish("room", 2, confirm=WAIT_S)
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
async def test_check_raises_no_members_if_nobody_or_only_the_excluded_member_is_there(setup):
    async with setup.scopes(2) as [a, b]:
        receipts = [await a.publish("room", 1, confirm=confirm) for confirm in (None, WAIT_S)]
        own = await joined(a, "own", "hall")
        receipts.append(await a.publish("hall", 1, confirm=WAIT_S, exclude=own))
        await joined(b, "ann", "room")
        (member,) = await a.wait_for("room", timeout=WAIT_S)
        receipts.append(await a.publish("room", 1, confirm=WAIT_S, exclude=member))
        for receipt in receipts:
            with pytest.raises(NoMembersError) as raised:
                receipt.check()
            assert not isinstance(raised.value, UnreachableError)
        hide(a.node, b.node)
        assert not (await a.publish("room", 1, confirm=0.05, exclude=member)).complete


@async_test
async def test_direct_message_to_a_former_member_or_a_closed_client_is_refused(setup):
    async with setup.scopes(2) as [a, b]:
        ann = await joined(b, "ann", "room")
        (member,) = await a.wait_for("room", timeout=WAIT_S)
        await ann.leave("room")
        refused = Receipt(0, {b.node.id: Outcome.REFUSED_NOBODY})
        assert await b.send(member, 1) == refused
        for sender in (a, b):
            assert await sender.send(member, 1, confirm=WAIT_S) == refused
        await ann.close()
        for sender in (a, b):
            receipt = await sender.send(ann.address, 1, confirm=WAIT_S)
            assert receipt == refused
            with pytest.raises(UnreachableError, match="no such member") as raised:
                receipt.check()
            assert not isinstance(raised.value, NoMembersError)


@async_test
async def test_invalid_confirm_arguments_are_refused_before_sending():
    async with nodes(1) as [node]:
        for confirm in (0, -1, float("nan"), float("inf")):
            with pytest.raises(ConfigError, match="positive number of seconds"):
                await node.publish("room", 1, confirm=confirm)
        with pytest.raises(ConfigError, match=r"Address\.parse"):
            await node.send("ann@home", 1)
        for text in ("", "ann", "ann@", "@" + "0" * 32, "ann@" + "g" * 32, "a\n@" + "0" * 32):
            with pytest.raises(ConfigError, match="text must be the result of"):
                Address.parse(text)
        tricky = Address(node.id, "a@b")
        assert Address.parse(str(tricky)) == tricky


@pytest.mark.slow
@async_test
async def test_message_read_before_close_is_reported_as_delivered():
    """The acknowledgement leaves before the goodbye of the closing reader."""

    async def read_and_close(node):
        async with node, node.subscribe("room", id="ann") as messages:
            assert (await messages.get(timeout=WAIT_S)).data == "bye"

    async with Node(ANY_PORT) as node:
        for _ in range(10):
            reading = asyncio.create_task(read_and_close(Node(seeds=[node.endpoint])))
            await node.wait_for("room", timeout=WAIT_S)
            receipt = await node.publish("room", "bye", confirm=WAIT_S)
            await reading
            assert [*receipt.owners.values()] == ["delivered"]
            await until(lambda: not node.count("room"))


# ---------------------------------------------------------------- members that change meanwhile


async def publish_during(change, publisher):
    """Confirm a message that arrives after `change`, of which the publisher does not know yet."""
    with io_thread_busy(publisher.node):
        await change()
        publishing = asyncio.ensure_future(publisher.publish("room", "late", confirm=WAIT_S))
        await asyncio.sleep(0)  # the task queues its message
    return await publishing


changes_unseen = only_on("mesh", "sharded", reason="only a direct TCP link holds the change back")


@changes_unseen
@async_test
async def test_member_that_has_left_has_missed_nothing(setup):
    async with setup.scopes(3, config=PATIENT) as [a, b, c]:
        stays, leaves = await joined(b, "stays", "room"), await joined(b, "leaves", "room")
        only = await joined(c, "only", "room")
        receipt = await publish_during(lambda: asyncio.gather(leaves.close(), only.close()), a)
        assert (receipt.complete, receipt.check().clients) == (True, {b.node.id: 1})
        assert await read(stays, 1) == ["late"]


@async_test
async def test_error_has_both_types_if_all_members_have_left():
    async with nodes(2, config=PATIENT) as [a, b]:
        await (client := b.client()).join("room", wait="all")
        receipt = await publish_during(client.close, a)
        assert (receipt.complete, receipt.owners) == (False, {b.node.id: Outcome.REFUSED_NOBODY})
        with pytest.raises(NoMembersError, match="all members had left") as raised:
            pickle.loads(pickle.dumps(receipt)).check()
        assert isinstance(pickle.loads(pickle.dumps(raised.value)), UnreachableError)


@changes_unseen
@async_test
async def test_new_member_does_not_hide_a_full_queue(setup):
    async with setup.scopes(2, config=PATIENT) as [a, b]:
        await b.client(max_pending=1).join("room", wait="all")
        (await a.publish("room", "fills the queue", confirm=WAIT_S)).check()
        receipt = await publish_during(lambda: b.client().join("room"), a)
        assert (receipt.complete, receipt.owners) == (False, {b.node.id: Outcome.DELIVERED})
        with pytest.raises(UnreachableError, match="'n1': delivered to 1 of 2 clients"):
            receipt.check()


# ---------------------------------------------------------------- a silent receiver


@async_test
async def test_outcome_without_an_answer_is_unknown(setup):
    async with setup.scopes(2, config=PATIENT) as [a, b]:
        await joined(b, "ann", "room")
        assert (await a.publish("room", 1, confirm=WAIT_S)).complete
        async with stalled(b.node):
            receipt = await a.publish("room", 2, confirm=0.05)
        assert receipt == Receipt(0, {b.node.id: Outcome.UNKNOWN})
        with pytest.raises(UnreachableError, match="node 'n1': no answer; it may have arrived"):
            receipt.check()


@pytest.mark.slow
@async_test
async def test_thousands_of_messages_may_await_their_answer():
    count = 4200
    async with nodes(2, config=PATIENT) as [a, b]:
        client = await joined(b, "ann", "room")
        async with stalled(b):
            calls = asyncio.gather(*[a.publish("room", n, confirm=60) for n in range(count)])
            await until(lambda: a.stats().counters["confirmed"] == count)
        assert all(receipt.clients == {b.id: 1} for receipt in await calls)
        assert await read(client, count) == [*range(count)]
        assert (await a.publish("room", "again", confirm=WAIT_S)).complete


@async_test
async def test_sharded_join_raises_what_a_full_scope_raises():
    async with nodes(2, config=PATIENT) as two:
        here, there = [node.scope("site", sharded=True) for node in two]
        await here.node.converged(timeout=WAIT_S)
        await (client := there.client()).join("room", wait="all")
        with pytest.raises(ConfigError, match="timeout must be"):
            await here.join("room", client.address, timeout="5")
        with io_thread_busy(there.node):
            with pytest.raises(ConfigError, match="wait"):  # before it waits for the owner
                await here.join("room", client.address, wait="some")
            with pytest.raises(UnreachableError, match="'n1'; nothing was changed") as silent:
                await here.join("room", client.address, timeout=0.05)
        assert str(pickle.loads(pickle.dumps(silent.value))) == str(silent.value)
        await here.join("hall", client.address, wait="all", timeout=WAIT_S)
        assert "hall" in client.channels
