"""Removals and tokens keep their place among the messages, between real processes."""

import asyncio
import logging
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest

from crdtpubsub import Address, Config, Exit, Node, UnreachableError
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, at_once, joined, nodes, until
from tests.support.ports import free_port
from tests.support.processes.remote import Remote, network, networks
from tests.support.processes.workers import QUICK

pytestmark = pytest.mark.net

COUNT = 300
PATIENT = {"suspicion_mult": 100, "forget_after_s": 1e6}
MEMBER = "(ann := node.scope('chat', sharded={}).client('ann', max_pending=1000)).join('room')"
STORY = (
    "['exit' if isinstance(x := ann.get(timeout=10), Exit) else x.data[:5].strip() "
    "for _ in range({})]"
)


@asynccontextmanager
async def cluster(kind="seeds", *, config=PATIENT, sharded=False, third=True):
    """Yield this process's scope, the process of the member "ann" in "room", and a bystander."""
    with network(kind) as (first, others), ExitStack() as stack:
        names = ("owner", "third") if third else ("owner",)
        remotes = [stack.enter_context(Remote(name)) for name in names]
        async with Node(config=Config(**config), **first) as node:
            chat = node.scope("chat", sharded=sharded)
            for remote in remotes:
                remote.start(config=config, **others)
                assert remote.ask(f"bool(chat := node.scope('chat', sharded={sharded}))")
            remotes[0].run(MEMBER.format(sharded))
            await node.met(len(remotes), timeout=WAIT_S)
            for remote in remotes:  # `synced` and `converged` cover only the links that exist
                assert remote.ask(f"len(node.met({len(remotes)}, timeout=10))") == len(remotes)
            remotes[0].run("chat.synced(timeout=10)")
            await node.converged(timeout=WAIT_S)
            yield chat, *remotes


def address_in(owner):
    return Address.parse(owner.ask("str(ann.address)"))


def warnings_in(caplog):
    texts = [x.getMessage() for x in caplog.records if x.levelno >= logging.WARNING]
    return [word.rstrip(":") for text in texts for word in text.split() if word[:8] == "removal_"]


def is_hidden(scope, name):
    return any(peer.name == name and peer.state == "down" for peer in scope.node.peers())


@networks("seeds", "redis")
@pytest.mark.parametrize("call", ["del_channel", "leave"])
@async_test
async def test_exit_follows_a_backlog_and_precedes_later_messages(kind, call, caplog):
    async with cluster(kind) as (chat, owner, third):
        ann = address_in(owner)
        with owner.paused():
            for _ in range(COUNT):
                await chat.publish("room", "early".ljust(1000))
            arguments = ["room"] if call == "del_channel" else ["room", ann]
            removing = asyncio.create_task(getattr(chat, call)(*arguments))
            await until(lambda: core_of(chat.node).dispatcher.removals.pending)
            await chat.publish("room", "later")
            assert (third.ask("chat.count('room')"), removing.done()) == (1, False)
        assert await removing == 1
        assert not chat.count("room")
        await chat.send(ann, "end")
        assert owner.ask(STORY.format(COUNT + 2)) == ["early"] * COUNT + ["exit", "end"]
        await chat.synced(timeout=WAIT_S)
        assert third.ask("chat.count('room')") == 0
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("then", ["nothing", "close the scope", "close the node"])
@async_test
async def test_cancelled_removal_still_takes_effect(then, caplog):
    async with cluster() as (chat, owner, third):
        with owner.paused():
            await chat.publish("room", "early")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(chat.del_channel("room"), 0.1)
            close = {"close the scope": chat.close, "close the node": chat.node.close}.get(then)
            closing = asyncio.create_task(close() if close else chat.node.flush())
            assert not (await asyncio.wait([closing], timeout=0.1))[0]
        await closing
        assert owner.ask(STORY.format(2)) == ["early", "exit"]
        await until(lambda: third.ask("chat.count('room')") == 0)
    assert warnings_in(caplog) == []


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_removal_goes_ahead_with_a_warning_once_its_owner_is_hidden(caplog):
    async with cluster(config=QUICK) as (chat, owner, _):
        ann = address_in(owner)
        with owner.paused():
            await chat.publish("room", "early")
            assert await chat.leave("room", ann)
            assert is_hidden(chat, "owner")
            await chat.publish("room", "later")
            await chat.send(ann, "end")
            await until(lambda: warnings_in(caplog) == ["removal_overtakes"])
        assert owner.ask(STORY.format(3)) == ["early", "exit", "end"]


@async_test
async def test_removal_that_cannot_wait_goes_ahead():
    async with nodes(2) as (here, there):
        ann, _ = await joined(there, "ann", "room"), await joined(there, "bob", "hall")
        async with stalled(there):
            await here.publish("room", "early")
            other = asyncio.create_task(here.del_channel("hall"))
            await until(lambda: core_of(here).dispatcher.removals.pending)
            with core_of(here).lock:  # as in a signal handler that interrupts a call
                assert at_once(here.leave("room", ann.address))
            await until(lambda: not here.count("room"))
            assert here.count("hall") == 1
        assert await other == 1
        assert (await ann.get(timeout=WAIT_S)).data == "early"
        assert isinstance(await ann.get(timeout=WAIT_S), Exit)


@pytest.mark.slow
@pytest.mark.parametrize("has_witness", [False, True])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_node_that_ends_with_a_removal_warns_unless_another_has_it(has_witness, caplog):
    async with cluster(config=QUICK, third=has_witness) as (chat, owner, *_):
        with owner.paused():
            await until(lambda: is_hidden(chat, "owner"))
            assert await chat.del_channel("room") == 1
            await chat.close()
            await chat.node.close()
        assert warnings_in(caplog) == ["removal_unsent"] * (not has_witness)
        if has_witness:
            assert owner.ask(STORY.format(1)) == ["exit"]


@pytest.mark.slow
@async_test
async def test_closing_node_warns_of_each_scope_and_passes_pending_removals_on(caplog):
    async with cluster(config={"suspicion_mult": 0.5, "suspicion_max_mult": 20}) as (
        chat,
        owner,
        third,
    ):
        owner.run("node.scope('two').client('bob').join('room')")
        await (two := chat.node.scope("two")).wait_for("room", timeout=WAIT_S)
        with owner.paused():
            assert await two.del_channel("room") == 1
            await chat.publish("room", "early")
            with suppress(TimeoutError):
                await asyncio.wait_for(chat.del_channel("room"), 0.05)
            await chat.node.close()
            assert third.ask("chat.members('room', include_down=True)") == []
    assert warnings_in(caplog) == ["removal_unconfirmed", "removal_overtakes", "removal_unsent"]
    assert "in scope 'two'" in caplog.text


@pytest.mark.slow
@networks("local", "seeds", "nats")
@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_new_node_removes_members_after_its_first_messages(kind, sharded, caplog):
    with network(kind) as (first, others):
        async with Node(wait_for_peers=False, **first) as server:
            chat = server.scope("chat", sharded=sharded)
            for call in ("del_channel", "leave", "leave_many"):
                reader, worker = chat.client(), chat.client()
                await reader.join("room")
                await worker.join("room", queue="workers")
                async with Node(wait_for_peers=False, **others) as script:
                    with core_of(server).lock:  # a node that has heard of the group would refuse
                        there = script.scope("chat", sharded=sharded)
                        there.publish_nowait("room", "first")
                    pairs = [("room", client.address) for client in (reader, worker)]
                    if call == "leave":
                        assert [await there.leave(*pair) for pair in pairs] == [True, True]
                    else:
                        assert await getattr(there, call)("room" if call[0] == "d" else pairs) == 2
                for client in (reader, worker):
                    assert (await client.get(timeout=WAIT_S)).data == "first"
                    assert await client.get(timeout=WAIT_S) == Exit("room", "removed")
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("via", ["seed", "broker"])
@async_test
async def test_refusing_seed_or_broker_delays_no_removal_but_causes_a_warning(via, caplog):
    where = f"127.0.0.1:{free_port()}"
    options = {"seeds": [f"tcp://{where}"]} if via == "seed" else {"broker": f"redis://{where}"}
    async with Node(cluster="shop", **options) as node:
        await node.client().join("room")
        async with asyncio.timeout(5):
            assert await node.del_channel("room") == 1
            assert await node.del_channel("empty") == 0
            assert not await node.leave("room", Address("0" * 31 + "1", "ann"))
    assert warnings_in(caplog) == ["removal_incomplete"]


@pytest.mark.slow
@async_test
async def test_new_node_removes_what_it_knows_and_warns_of_a_silent_node(caplog):
    async with cluster(config=QUICK) as (chat, owner, _):
        bob = await joined(chat, "bob", "room")
        with owner.paused():
            async with Node(
                seeds=[chat.node.endpoint], config=Config(**QUICK), wait_for_peers=False
            ) as script:
                removing = asyncio.create_task(script.scope("chat").del_channel("room"))
                assert await bob.get(timeout=WAIT_S) == Exit("room", "removed")
                assert not removing.done()
                await bob.join("room")
                assert (await removing, bob.channels) == (1, ("room",))
    assert warnings_in(caplog) == ["removal_incomplete"]


@pytest.mark.slow
@networks("seeds", "redis")
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_new_node_warns_of_an_owner_that_was_hidden_before_it_started(kind, caplog):
    with network(kind) as (first, others), Remote("owner") as owner:
        async with Node(config=Config(**QUICK), wait_for_peers=False, **first) as node:
            owner.start(config=QUICK, **others)
            owner.run("join('room')")
            await node.wait_for("room", timeout=WAIT_S)
            with owner.paused():
                await until(lambda: is_hidden(node, "owner"))
                async with Node(config=Config(**QUICK), wait_for_peers=False, **others) as script:
                    assert await script.del_channel("room") == 0
    assert warnings_in(caplog) == ["removal_incomplete"]
    assert "owner" in next(x for x in caplog.messages if "removal_incomplete" in x)


@pytest.mark.slow
@pytest.mark.parametrize("is_followed", [False, True])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_sharded_removal_names_a_hidden_owner_but_not_one_that_ended(
    is_followed, monkeypatch
):
    async with cluster(config=QUICK, sharded=True) as (chat, owner, _):
        if is_followed:
            await chat.wait_for("room", timeout=WAIT_S)
        with owner.paused():
            await until(lambda: is_hidden(chat, "owner"))
            with monkeypatch.context() as patch:
                patch.setattr("crdtpubsub._protocol.waits.removal.LEARN_MAX_S", 0.2)
                patch.setattr("crdtpubsub._protocol.waits.removal.CONFIRM_MAX_S", 0.2)
                with pytest.raises(UnreachableError, match="no answer from node 'owner'"):
                    await chat.del_channel("room")
            owner.kill()
            async with asyncio.timeout(8):
                assert await chat.del_channel("room") <= is_followed  # 1 before it learns of that


USERS = "[x.id for x in chat.members('users')] if ann.get(timeout=20) else None"


@pytest.mark.slow
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_token_precedes_its_message_for_a_reader_that_was_hidden(sharded):
    async with cluster(config=QUICK, sharded=sharded) as (chat, reader, _):
        before = await joined(chat, "before", "users")
        assert reader.ask("len(chat.wait_for('users', timeout=10))") == 1
        reader.send_command(USERS)
        with reader.paused():
            await until(lambda: is_hidden(chat, "owner"))
            await before.leave("users")
            await chat.client("after").join("users")
            await chat.publish("room", "changed", after=chat.token())
        assert reader.answer() == ["after"]


@pytest.mark.slow
@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_token_precedes_its_message_from_a_new_node(sharded):
    async with cluster(sharded=sharded) as (chat, reader, _):
        assert reader.ask("len(chat.wait_for('users', 0, timeout=10))") == 0
        reader.send_command(USERS)
        async with Node(seeds=[chat.node.endpoint], wait_for_peers=False) as new:
            there = new.scope("chat", sharded=sharded)
            await there.client("after").join("users")
            await there.publish("room", "changed", after=there.token())
            assert await asyncio.to_thread(reader.answer) == ["after"]


@pytest.mark.slow
@async_test
async def test_publisher_holds_its_message_for_a_silent_reader_instead_of_waiting():
    async with cluster(sharded=True) as (chat, reader, _):
        assert reader.ask("len(chat.wait_for('users', 0, timeout=10))") == 0
        reader.send_command(USERS)
        with reader.paused():
            await chat.client("after").join("users")
            await asyncio.wait_for(chat.publish("room", "changed", after=chat.token()), WAIT_S)
        assert reader.answer() == ["after"]


@async_test
async def test_token_of_another_scope_changes_only_that_scope():
    async with nodes(2) as (here, there):
        reader = await joined(there, "reader", "news")
        chat, theirs = here.scope("chat"), there.scope("chat")
        await here.converged(timeout=WAIT_S)
        await chat.client("ann").join("room")
        await here.publish("news", "joined", after=chat.token())
        await reader.get(timeout=WAIT_S)
        assert (theirs.count("room"), there.count("room")) == (1, 0)
