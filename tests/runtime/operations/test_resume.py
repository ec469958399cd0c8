"""Messages for a peer without a connection are held for `Config.resume_s`."""

import asyncio
import pickle
from dataclasses import replace
from math import nan
from typing import Any

import pytest

from crdtpubsub import Config, ConfigError, Outcome, UnreachableError
from tests.support.adapters import KINDS
from tests.support.coroutines import async_test
from tests.support.faults import end_holds, io_thread_busy, silence
from tests.support.gaps import GAP, RELINKING
from tests.support.nodes import WAIT_S, until
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_messages_survive_a_broken_connection(kind: str) -> None:
    async with pair_of(kind) as pair:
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


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("linked", [False, True])
@async_test
async def test_stats_include_every_earlier_message(kind: str, linked: bool) -> None:
    async with pair_of(kind) as pair:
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


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_messages_are_held_for_a_hidden_peer_that_nothing_waits_for(kind: str) -> None:
    async with pair_of(kind) as pair:
        here = pair.here
        await pair.cut()
        silence(here.node, pair.peer)
        assert here.count("room") == 0
        for receipt in (
            await here.publish("room", 1),
            await here.publish("room", 2, confirm=600),
        ):
            assert (receipt.members, receipt.owners, receipt.held) == (0, {}, (pair.peer,))
            assert not receipt.complete
        await here.node.flush(timeout=0)
        pair.line.mend()
        assert [x for x in await pair.read_until(2) if x != GAP] == [1, 2]


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_receipt_is_incomplete_while_a_hidden_member_lacks_the_message(kind: str) -> None:
    async with pair_of(kind) as pair:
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


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_beyond_resume_s_messages_are_dropped_and_the_reader_is_told(kind: str) -> None:
    async with pair_of(kind) as pair:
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


@pytest.mark.parametrize("resume_s", [0, 0.05])
@async_test
async def test_resume_s_ends_a_hold(resume_s: float) -> None:
    async with pair_of("node", replace(RELINKING, resume_s=resume_s)) as pair:
        await pair.cut()
        await pair.here.publish("room", 1)
        async with asyncio.timeout(WAIT_S):
            while (await pair.here.publish("room", 2)).held:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert pair.counter("publications_held") == 0
        pair.line.mend()
        await until(lambda: all(peer.linked for peer in pair.here.peers()))
        await pair.here.publish("room", 3)
        assert await pair.read_until(3) == [GAP, 3]


@pytest.mark.parametrize("one_batch", [False, True])
@async_test
async def test_held_message_that_expires_is_no_gap(one_batch: bool) -> None:
    """The publisher drops only whole batches; the receiver drops single messages."""
    async with pair_of("node") as pair:
        await pair.cut()
        with io_thread_busy(pair.here):
            await pair.here.publish("room", "old", max_age_s=0.001)
            if not one_batch:
                assert pair.counter("publications_held") == 1  # this closes the batch
            await pair.here.publish("room", 1)
        await asyncio.sleep(0.03)
        pair.line.mend()
        assert await pair.read_until(1) == [1]
        expired = pair.counter("expired"), pair.there.stats().counters["expired"]
        assert expired == ((0, 1) if one_batch else (1, 0))


@async_test
async def test_nothing_is_held_for_a_peer_that_has_closed() -> None:
    async with pair_of("node") as pair:
        await pair.cut()
        await pair.here.publish("room", 1)
        await pair.there.close()
        await until(lambda: not pair.here.peers())
        assert pair.counter("publications_held") == 0
        assert (await pair.here.publish("room", 2)).held == ()


@pytest.mark.parametrize("wrong", [-1, nan, "60", None, True])
def test_invalid_resume_s_is_rejected(wrong: Any) -> None:
    with pytest.raises(ConfigError, match=r"Config\.resume_s must be a number"):
        Config(resume_s=wrong)
