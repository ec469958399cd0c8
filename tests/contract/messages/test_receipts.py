"""A receipt says who has a message and who lacks it, also if members change or a node is silent."""

import asyncio
import pickle

import pytest

from crdtpubsub import (
    ConfigError,
    NoMembersError,
    Outcome,
    Receipt,
    UnreachableError,
)
from tests.support.coroutines import async_test
from tests.support.faults import hide, io_thread_busy, stalled
from tests.support.nodes import PATIENT, WAIT_S, joined, nodes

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


# ---------------------------------------------------------------- members that change meanwhile


@async_test
async def test_error_has_both_types_if_all_members_have_left():
    async with nodes(2, config=PATIENT) as [a, b]:
        await (client := b.client()).join("room", wait="all")
        with io_thread_busy(a):  # so that it does not learn of the leave yet
            await client.close()
            publishing = asyncio.ensure_future(a.publish("room", "late", confirm=WAIT_S))
            await asyncio.sleep(0)  # the task queues its message
        receipt = await publishing
        assert (receipt.complete, receipt.owners) == (False, {b.node.id: Outcome.REFUSED_NOBODY})
        with pytest.raises(NoMembersError, match="all members had left") as raised:
            pickle.loads(pickle.dumps(receipt)).check()
        assert isinstance(pickle.loads(pickle.dumps(raised.value)), UnreachableError)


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
