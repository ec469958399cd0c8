"""What a node receives when it reconnects after a pause or a broken connection."""

import asyncio

import pytest

from crdtpubsub import Config, Lost, Node, Outcome
from tests.support.brokers import linked
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, until
from tests.support.ports import free_port
from tests.support.processes.remote import Remote, network, networks
from tests.support.processes.workers import QUICK

pytestmark = [pytest.mark.net, pytest.mark.slow]


@networks("seeds", "nats")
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


@async_test
async def test_withdrawn_confirmed_broadcast_leaves_a_gap_in_its_place():
    port, received = free_port(), []
    async with (
        Line(port) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint, config=PATIENT) as reader,
        Node(seeds=[line.endpoint], config=PATIENT) as node,
    ):
        await linked(node, reader)
        async with reader.subscribe("room", on_gap=lambda: received.append("gap")) as room:
            await node.wait_for("room", timeout=WAIT_S)
            line.silence()
            await line.drop()
            await until(lambda: not node.peers()[0].linked)
            await node.publish("room", "before")
            receipt, _ = await asyncio.gather(
                node.publish("room", "withdrawn", confirm=0.2), node.publish("room", "after")
            )
            assert receipt.owners == {reader.id: Outcome.REFUSED_NO_LINK}
            line.mend()
            await linked(node, reader)
            await node.publish("room", "last")
            while "last" not in received:
                received.append((await room.get(timeout=WAIT_S)).data)
    assert received == ["before", "gap", "after", "last"]
