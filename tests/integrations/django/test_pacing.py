"""What must not wait, or must go on waiting, while a busy cluster spaces its changes."""

import asyncio
from functools import partial
from math import inf

import pytest

from crdtpubsub import Config
from crdtpubsub._api.for_integrations.joining import silent_peers, wait_for_changes
from crdtpubsub._protocol.engine.replication.pace import Pace
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S, SilentPeers
from crdtpubsub._runtime.io.thread import IOThread
from tests.integrations.django.helpers import HELLO, got, joined, new_layer, server
from tests.support.backlogs import flood, unacknowledging
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import PATIENT, WAIT_S, nodes, until

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("backend")]


@pytest.fixture
def busy(monkeypatch):
    monkeypatch.setattr(Pace, "calm_at", property(lambda _: inf, lambda *_: None))
    monkeypatch.setattr(Pace, "interval_s", lambda *_: 0.3)


@pytest.mark.usefixtures("busy")
@async_test
async def test_token_pushes_the_changes_that_another_node_may_wait_for():
    async with nodes(2) as (writer, _), writer.client() as client:
        for channel in ("first", "second"):
            await client.join(channel)
        writer.token()
        assert not writer._runtime.core.engine.replication.scopes["default"].gossip.unpushed


@pytest.mark.usefixtures("busy")
@async_test
async def test_group_add_of_a_self_named_channel_waits_for_its_round():
    worker, other = server(0), server(1)
    await other.group_channels("room")
    for number in range(3):
        await worker.group_add(f"room{number}", f"page{number}")
        assert await other.group_channels(f"room{number}") == [f"page{number}"]


@pytest.mark.parametrize("owner_is_caller", [True, False])
@async_test
async def test_group_add_does_not_wait_for_the_messages_to_a_slow_process(owner_is_caller):
    async with nodes(3, config=PATIENT) as made:
        caller, other, slow = [new_layer(node=node) for node in made]
        owner = caller if owner_is_caller else other
        consumer = await owner.new_channel()
        await joined(slow, "lobby")
        async with made[2].subscribe("bulk"), asyncio.timeout(WAIT_S):
            with unacknowledging(made[2]):
                for node in made[:2]:
                    flood(node, "bulk")
                await until(lambda: all(x.stats().counters["outbox_bytes"] for x in made[:2]))
                await caller.group_add("room", consumer)
                assert await slow.group_channels("room") == [consumer]


@pytest.mark.slow
@async_test
async def test_group_add_of_a_remote_consumer_waits_for_its_busy_owner(monkeypatch, caplog):
    owner, caller = server(0), server(1)
    consumer, listener = await joined(owner, "lobby"), await joined(caller, "beats")
    await caller.group_channels("lobby")
    core, receive, backlog = owner._local.node._runtime.core, IOThread._receive, []

    def receive_later(self, data):
        return backlog.append((self, data)) if self.core is core else receive(self, data)

    def catch_up():
        monkeypatch.undo()
        for thread, data in backlog:
            [*(receive(thread, data) or ())]

    monkeypatch.setattr(IOThread, "_receive", receive_later)
    adding = asyncio.create_task(caller.group_add("room", consumer))
    for _ in range(40):  # the owner keeps sending, and reads nothing
        await owner.send(listener, HELLO)
        await asyncio.wait([adding], timeout=SILENT_S / 20)
    if is_skipped := adding.done():  # a busy machine has let the owner be hidden
        await until(lambda: "may not have joined" in caplog.text)
    core.run_locked(partial(core.wakeups.call_soon, "frame", catch_up))
    await adding
    if not is_skipped:
        await caller.group_send("room", HELLO)
        assert await got(owner, consumer) == HELLO


@async_test
async def test_wait_for_more_changes_than_fit_into_a_token_skips_a_silent_peer(monkeypatch):
    async with nodes(2, config=Config(suspicion_mult=100, forget_after_s=2000)) as (remover, peer):
        monkeypatch.setattr(SilentPeers, "patience_s", lambda _: 0.05)
        users = [("room", remover.client()) for _ in range(2400)]
        await remover.join_many(users)
        receive, deaf = IOThread._receive, peer._runtime.core
        monkeypatch.setattr(
            IOThread, "_receive", lambda self, x: None if self.core is deaf else receive(self, x)
        )
        await remover.leave_many(users[::2])
        await wait_for_changes(remover)
        assert silent_peers(remover) == {peer.id}
        monkeypatch.undo()


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_group_discard_warns_of_a_hung_owner(caplog):
    owner, remover = server(0), server(1)
    consumer = await joined(owner, "room")
    assert await remover.group_channels("room") == [consumer]
    with io_thread_busy(owner._local.node):
        await remover.group_discard("room", consumer)
        await until(lambda: "has not confirmed the removal of its members" in caplog.text)
