"""A removal keeps its place among the messages. If it cannot, the caller's node logs a warning."""

import asyncio
import logging
import re
from contextlib import asynccontextmanager, suppress

import pytest

from crdtpubsub import Address, Config, Exit, Node, UnreachableError
from tests.contract.membership.helpers import REMOVED, follow, started
from tests.contract.setups import BROKERS, also_on, not_on, only_on
from tests.support.coroutines import async_test
from tests.support.faults import paused_and_hidden, stalled
from tests.support.membership_faults import inside_a_call, shorten_removal_waits
from tests.support.nodes import PATIENT, WAIT_S, at_once, joined, nodes, until
from tests.support.ports import free_port
from tests.support.processes.remote import Remote
from tests.support.processes.workers import QUICK

pytestmark = pytest.mark.net

in_asyncio = not_on("blocking", reason="a call in a thread cannot be cancelled, or begun in order")


@asynccontextmanager
async def room(setup, count=3):
    """Yield the client "ann" in "room", and the scopes of a caller, her owner and a bystander."""
    async with setup.scopes(count, config=PATIENT) as scopes:  # the owner will be stalled
        ann = await joined(scopes[1], "ann", "room")
        for scope in scopes:
            await scope.wait_for("room", timeout=WAIT_S)
        yield ann, *scopes


async def received(client, count):
    """Return the next items: exits, and the data of messages."""
    found = [await client.get(timeout=WAIT_S) for _ in range(count)]
    return [item if isinstance(item, Exit) else item.data for item in found]


def warnings_in(caplog):
    texts = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return re.findall(r"\bremoval_\w+", "\n".join(texts))


@in_asyncio
@pytest.mark.parametrize("call", ["del_channel", "leave"])
@async_test
async def test_exit_follows_a_backlog_and_precedes_later_messages(setup, call, caplog):
    backlog = [bytes(1000)] * 300
    async with room(setup) as (ann, here, owner, third):
        async with stalled(owner.node):
            for data in backlog:
                await here.publish("room", data)
            removing = await started(
                here.leave("room", ann.address) if call == "leave" else here.del_channel("room")
            )
            await here.publish("room", "later")
            await here.send(third.client().address, "a round trip", confirm=WAIT_S)
            assert (third.count("room"), removing.done()) == (1, False)
        assert await removing == 1
        assert not here.count("room")
        await here.send(ann.address, "end")
        assert await received(ann, len(backlog) + 2) == [*backlog, REMOVED, "end"]
        await here.synced(timeout=WAIT_S)
        assert third.count("room") == 0
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("then", ["flush", "close the scope", "close the node"])
@async_test
async def test_cancelled_removal_still_takes_effect(then, caplog):
    async with nodes(3, config=PATIENT) as all_nodes:
        here, owner, third = [node.scope("chat") for node in all_nodes]
        ann = await joined(owner, "ann", "room")
        await follow("room", here, third)
        async with stalled(owner.node):
            await here.publish("room", "early")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(here.del_channel("room"), 0.1)
            calls = {
                "flush": here.node.flush,
                "close the scope": here.close,
                "close the node": here.node.close,
            }
            waiting = asyncio.create_task(calls[then]())
            await asyncio.wait([waiting], timeout=0.1)
            assert not waiting.done()
        await waiting
        assert await received(ann, 2) == ["early", REMOVED]
        await until(lambda: third.count("room") == 0)
    assert warnings_in(caplog) == []


@async_test
async def test_removal_that_cannot_wait_goes_ahead():
    async with nodes(2) as (here, there):
        ann, _ = await joined(there, "ann", "room"), await joined(there, "bob", "hall")
        async with stalled(there):
            await here.publish("room", "early")
            other = await started(here.del_channel("hall"))
            with inside_a_call(here):
                assert at_once(here.leave("room", ann.address))
            await until(lambda: not here.count("room"))
            assert here.count("hall") == 1
        assert await other == 1
        assert await received(ann, 2) == ["early", REMOVED]


# ---------------------------------------------------------------- owners that do not answer


@pytest.mark.slow
@async_test
async def test_closing_node_warns_of_each_scope_and_passes_pending_removals_on(caplog):
    config = Config(suspicion_mult=0.5, suspicion_max_mult=20)  # a short peer timeout
    async with nodes(3, config=config) as [here, owner, third]:
        await joined(owner, "ann", "room")
        await joined(owner.scope("two"), "bob", "room")
        await here.scope("two").wait_for("room", timeout=WAIT_S)
        async with stalled(owner):
            assert await here.scope("two").del_channel("room") == 1
            await here.publish("room", "early")
            with suppress(TimeoutError):
                await asyncio.wait_for(here.del_channel("room"), 0.05)
            await here.close()
            await until(lambda: not third.members("room", include_down=True))
    assert warnings_in(caplog) == ["removal_unconfirmed", "removal_overtakes", "removal_unsent"]
    assert "in scope 'two'" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_followed", [False, True])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_sharded_removal_names_a_hidden_owner_but_not_one_that_was_killed(
    is_followed, monkeypatch
):
    seed = f"tcp://127.0.0.1:{free_port()}"
    with Remote("owner") as owner:
        async with Node(seed, config=Config(**QUICK)) as node:
            chat = node.scope("chat", sharded=True)
            owner.start(bind="tcp://127.0.0.1:*", seeds=[seed])
            await node.met(1, timeout=WAIT_S)
            owner.run("node.scope('chat', sharded=True).client().join('room', wait='all')")
            await node.converged(timeout=WAIT_S)
            if is_followed:
                await chat.wait_for("room", timeout=WAIT_S)
            with owner.paused():
                await until(lambda: node.peers()[0].state == "down")
                with monkeypatch.context() as patch:
                    shorten_removal_waits(patch, 0.2)
                    with pytest.raises(UnreachableError, match="no answer from node 'owner'"):
                        await chat.del_channel("room")
                owner.kill()
                assert await chat.del_channel("room") <= is_followed  # 1 before it learns of that


# ---------------------------------------------------------------- new nodes


@in_asyncio
@also_on("local", "sharded")
@pytest.mark.slow
@async_test
async def test_new_node_removes_members_after_its_first_messages(setup, caplog):
    async with setup.scopes(1) as [server]:
        for call in ("del_channel", "leave", "leave_many"):
            reader, worker = server.client(), server.client()
            await reader.join("room")
            await worker.join("room", queue="workers")
            async with setup.node(server, wait_for_peers=False) as node:
                with inside_a_call(server.node):  # a node that has heard of the group would refuse
                    script = setup.scope(node)
                    script.publish_nowait("room", "first")
                pairs = [("room", client.address) for client in (reader, worker)]
                if call == "leave":
                    assert [await script.leave(*pair) for pair in pairs] == [True, True]
                elif call == "leave_many":
                    assert await script.leave_many(pairs) == 2
                else:
                    assert await script.del_channel("room") == 2
            for client in (reader, worker):
                assert await received(client, 2) == ["first", REMOVED]
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("via", ["seed", "broker"])
@async_test
async def test_refusing_seed_or_broker_delays_no_removal_but_causes_a_warning(via, caplog):
    where = f"127.0.0.1:{free_port()}"
    options = {"seeds": [f"tcp://{where}"]} if via == "seed" else {"broker": f"redis://{where}"}
    async with Node(cluster="shop", **options) as node:
        await node.client().join("room")
        async with asyncio.timeout(WAIT_S / 2):
            assert await node.del_channel("room") == 1
            assert await node.del_channel("empty") == 0
            assert not await node.leave("room", Address("0" * 31 + "1", "ann"))
    assert warnings_in(caplog) == ["removal_incomplete"]


@only_on("mesh", *BROKERS, reason="the ways in which a new node hears of a hidden one")
@pytest.mark.slow
@async_test
async def test_new_node_warns_of_an_owner_that_was_hidden_before_it_started(setup, caplog):
    async with room(setup, 2) as (_, here, owner):
        with paused_and_hidden(here, owner):
            async with setup.node(here, config=Config(**QUICK), wait_for_peers=False) as script:
                assert await script.del_channel("room") == 0
    assert warnings_in(caplog) == ["removal_incomplete"]
    assert "n1" in next(text for text in caplog.messages if "removal_incomplete" in text)
