"""What a node does for its local clients, where no public call shows it."""

import asyncio
import os
import threading

import pytest

from crdtpubsub import Node, SyncNode
from crdtpubsub._api.for_integrations import open_client
from tests.contract.messages.helpers import read
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import at_once, forked, in_a_child, nodes

pytestmark = pytest.mark.net


@async_test
async def test_local_batch_is_bounded():
    async with Node() as node:
        client = node.client(max_pending=10)
        await client.join("room")
        for _ in range(20):
            node.publish_nowait("room", bytes(60_000))
        assert len(core_of(node).fan_out.messages) <= 2
        for _ in range(1000):
            node.publish_nowait("room", 1)
        assert len(core_of(node).fan_out.messages) <= 64
        assert client.dropped == 1010


@async_test
async def test_channels_that_take_turns_need_no_batch_and_keep_the_order():
    async with Node() as node:
        client = node.client()
        for channel in "ab":
            await client.join(channel)
        is_batched = []
        for number, channel in enumerate("abbbab"):
            node.publish_nowait(channel, number)
            is_batched.append(bool(core_of(node).fan_out.messages))
        assert is_batched == [False, False, True, True, False, False]
        assert await read(client, 6) == list(range(6))
        assert node.stats().counters["delivered"] == 6


@async_test
async def test_forked_child_does_not_wait_for_a_lock_of_its_parent():
    async with Node() as node:
        client = node.client()
        await client.join("room")
        node.publish_nowait("room", 1)
        with core_of(node).lock:
            child = forked(lambda: os._exit(client.pending > 1))  # 0 while it is in the batch
        pid, status = await asyncio.to_thread(os.waitpid, child, 0)
        assert (pid, os.waitstatus_to_exitcode(status)) == (child, 0)
        assert client.pending == 1
        at_once(client.get())
        assert client.pending == 0


def test_close_in_a_forked_child_does_not_wait_for_the_lock_of_the_parent():
    is_held, has_forked = threading.Event(), threading.Event()

    def hold_lock():
        with core_of(node).lock:
            is_held.set()
            has_forked.wait()

    with SyncNode("tcp://127.0.0.1:*") as node, node.subscribe("jobs") as jobs:
        holder = threading.Thread(target=hold_lock)
        holder.start()
        is_held.wait()
        try:
            (raised,) = in_a_child([jobs.close])
        finally:
            has_forked.set()
            holder.join()
    assert "ForkedError" in raised


@async_test
async def test_unread_message_of_an_integration_is_not_logged(caplog):
    async with nodes(1) as (node,):
        await node.send(open_client(node, outlives_drain=False).address, "for a closed socket")
    assert caplog.messages == []
