"""Messages for a disconnected peer are held for `resume_s`; after that, their loss is reported."""

import asyncio
import pickle
from dataclasses import replace

import pytest

from crdtpubsub import Config, ConfigError, Lost, Node, Outcome, UnreachableError
from tests.contract.messages.helpers import read
from tests.contract.setups import only_on
from tests.support.coroutines import async_test
from tests.support.faults import end_holds, io_thread_busy, silence
from tests.support.gaps import GAP, RELINKING
from tests.support.nodes import WAIT_S, message, until
from tests.support.pairs import pair_of
from tests.support.processes.remote import Remote, network
from tests.support.processes.workers import QUICK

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


@async_test
async def test_each_message_is_received_and_counted_once_through_resets():
    async with pair_of("node") as pair:
        total = 0
        while total < 600 or not pair.counter("publications_resent"):  # a reset may hit no frame
            for number in range(total, total := total + 200):
                receipt = await pair.here.publish("room", [number, bytes(20_000)])
                assert receipt.owners == {pair.peer: Outcome.QUEUED}
            first = await message(pair.ann)
            await pair.line.drop()
            received = [first.data, *await read(pair.ann, 199)]
            assert [number for number, _ in received] == [*range(total - 200, total)]
        await until(lambda: pair.counter("publications_acknowledged") == total)
        heard = pair.there.stats().counters
        assert pair.counter("publications_sent") == heard["publications_received"] == total
        assert (
            pair.counter("publications_unsent") == pair.counter("publications_unacknowledged") == 0
        )
        assert not heard.get("publications_lost")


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
async def test_messages_are_held_for_a_hidden_peer_that_nothing_waits_for(setup):
    async with pair_of(setup.name) as pair:
        here = pair.here
        await pair.cut()
        silence(here.node, pair.peer)
        assert here.count("room") == 0
        for receipt in (await here.publish("room", 1), await here.publish("room", 2, confirm=600)):
            assert (receipt.members, receipt.owners, receipt.held) == (0, {}, (pair.peer,))
            assert not receipt.complete
        await here.node.flush(timeout=0)
        pair.line.mend()
        assert [x for x in await pair.read_until(2) if x != GAP] == [1, 2]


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


@pytest.mark.parametrize("resume_s", [0, 0.05])
@async_test
async def test_resume_s_ends_a_hold(resume_s):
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


@async_test
async def test_nothing_is_held_for_a_peer_that_has_closed():
    async with pair_of("node") as pair:
        await pair.cut()
        await pair.here.publish("room", 1)
        await pair.there.close()
        await until(lambda: not pair.here.peers())
        assert pair.counter("publications_held") == 0
        assert (await pair.here.publish("room", 2)).held == ()


@pytest.mark.parametrize("wrong", [-1, float("nan"), "60", None, True])
def test_invalid_resume_s_is_rejected(wrong):
    with pytest.raises(ConfigError, match=r"Config\.resume_s must be a number"):
        Config(resume_s=wrong)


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


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["seeds", "nats"])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_caller_that_reconnects_after_resume_s_gets_answers(kind):
    config = {**QUICK, "resume_s": 2}
    request = "pool.submit(node.request, 'jobs', {!r}, timeout=60)".format
    confirm = "pool.submit(node.publish, 'room', 'confirmed', confirm=60)"
    with network(kind) as (first, others), Remote("caller") as caller:
        async with (
            Node(config=Config(**config), **first) as node,
            node.subscribe("jobs") as jobs,
            node.subscribe("room") as room,
            node.events() as events,
        ):
            caller.start(config=config, **others)
            caller.run("join('caller')")
            await node.wait_for("caller", timeout=WAIT_S)
            assert caller.ask(f"bool(earlier := {request('earlier')})") is True
            earlier = await jobs.get(timeout=WAIT_S)
            with caller.paused():
                await until(lambda: not node.count("caller"))
                await earlier.reply("dropped")
                await node.publish("caller", "reported once resume_s is over")
                async with asyncio.timeout(WAIT_S):
                    while not isinstance(await anext(events), Lost):
                        pass
                caller.send_command(f"len(calls := [{request('later')}, {confirm}])")
            await (await jobs.get(timeout=WAIT_S)).reply("answer")
            assert (await room.get(timeout=WAIT_S)).data == "confirmed"
            assert caller.answer() == 2
            assert caller.ask("calls[0].result(10).data") == "answer"
            assert caller.ask("calls[1].result(10).complete") is True
            assert caller.ask("earlier.result(10).data").startswith("UnreachableError")
