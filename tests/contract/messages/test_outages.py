"""Messages for a disconnected peer are held for `resume_s`; after that, their loss is reported."""

import asyncio
import pickle

import pytest

from crdtpubsub import Config, Outcome, UnreachableError
from tests.contract.setups import only_on
from tests.support.coroutines import async_test
from tests.support.faults import end_holds, io_thread_busy, silence
from tests.support.gaps import GAP
from tests.support.nodes import WAIT_S, until
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net

direct_links = only_on("mesh", "sharded", "blocking", reason="the test cuts a direct connection")


@direct_links
@async_test
async def test_messages_survive_a_broken_connection(setup):
    async with pair_of(setup.name, Config()) as pair:
        here = pair.here
        assert (await here.publish("room", 0)).held == ()
        await pair.cut()
        receipts = [
            await here.publish("room", 1),
            await here.publish("room", 2, headers={"k": "v"}),
            await here.send(pair.ann.address, 3),
        ]
        for receipt in (*receipts, pickle.loads(pickle.dumps(receipts[0]))):
            assert (receipt.members, receipt.held) == (1, (pair.peer,))
            assert receipt.owners == {pair.peer: Outcome.QUEUED}
        assert (await here.publish("hall", "for nobody")).held == ()
        assert pair.counter("publications_held") in (3, 4)  # 0 may be unacknowledged
        pair.line.mend()
        await here.node.flush(timeout=WAIT_S)
        assert (await here.publish("room", 4)).held == ()
        assert await pair.read_until(4) == [0, 1, 2, 3, 4]
        assert pair.counter("publications_held") == 0
        await until(lambda: pair.counter("outboxes_bytes") == 0)  # gossip is queued there too


@pytest.mark.parametrize("linked", [False, True])
@async_test
async def test_stats_include_every_earlier_message(linked):
    async with pair_of("node") as pair:
        if not linked:
            await pair.cut()
        with io_thread_busy(pair.here.node):
            for _ in range(3):
                await pair.here.publish("room", bytes(1000))
            counters = pair.here.node.stats().counters
        assert counters["publications"] == 3
        assert counters["publications_held"] == (0 if linked else 3)
        assert counters["outboxes_bytes"] >= 3000
        pair.line.mend()
        await pair.here.publish("room", "last")
        assert await pair.read_until("last") == [*[bytes(1000)] * 3, "last"]


@direct_links
@async_test
async def test_receipt_is_incomplete_while_a_hidden_member_lacks_the_message(setup):
    async with pair_of(setup.name) as pair:
        here = pair.here
        (peer,) = here.node.peers()
        async with await here.subscribe("room"):
            assert (await here.publish("room", 0, confirm=WAIT_S)).check().members == 2
            await pair.cut()
            silence(here.node, pair.peer)
            receipt = await here.publish("room", 1, confirm=WAIT_S)
            assert (receipt.complete, receipt.members, receipt.held) == (False, 1, (pair.peer,))
            with pytest.raises(UnreachableError, match=f"{peer.name}.*the message is held"):
                receipt.check()
            end_holds(here.node)
            assert (await here.publish("room", 2, confirm=WAIT_S)).complete


@direct_links
@async_test
async def test_beyond_resume_s_messages_are_dropped_and_the_reader_is_told(setup):
    async with pair_of(setup.name) as pair:
        here = pair.here
        await here.publish("room", 0)
        await here.node.flush(timeout=WAIT_S)
        await pair.cut()
        assert (await here.publish("room", 1)).held == (pair.peer,)
        end_holds(here.node)
        assert pair.counter("publications_held") == pair.counter("outboxes_bytes") == 0
        assert pair.counter("publications_unsent") == 1
        receipt = await here.publish("room", 2)
        assert (receipt.owners, receipt.held) == ({pair.peer: Outcome.REFUSED_NO_LINK}, ())
        pair.line.mend()
        await until(lambda: all(peer.linked for peer in here.node.peers()))
        await here.publish("room", 3)
        assert await pair.read_until(3) == [0, GAP, 3]


@async_test
async def test_withdrawn_confirmed_broadcast_leaves_a_gap_in_its_place():
    async with pair_of("node") as pair:
        here = pair.here
        await pair.cut()
        await here.publish("room", "before")
        receipt, _ = await asyncio.gather(
            here.publish("room", "withdrawn", confirm=0.2), here.publish("room", "after")
        )
        assert receipt.owners == {pair.peer: Outcome.REFUSED_NO_LINK}
        pair.line.mend()
        await until(lambda: here.peers()[0].linked)
        await here.publish("room", "last")
        assert await pair.read_until("last") == ["before", GAP, "after", "last"]
