"""The channel layer by its specification, over two or three nodes in this process."""

import asyncio
import logging
import os
import re
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, InvalidChannelLayerError, MessageTooLarge
from django.test import override_settings

from crdtpubsub import ClosedError, ConfigError, Node
from crdtpubsub.django import ChannelLayer
from tests.integrations.django.helpers import (
    HELLO,
    assert_queue_empty,
    both_layers,
    got,
    joined,
    new_layer,
    numbers,
    server,
    swept,
    wait_until_empty,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, draining, forked
from tests.support.ports import free_port

pytestmark = pytest.mark.net

# ---------------------------------------------------------------- names


@async_test
async def test_a_name_from_new_channel_works_from_every_process():
    here, there = server(0), server(1)
    channel = await here.new_channel()
    assert re.fullmatch(rf"specific\.{here.client_prefix}!\w+", channel)
    assert (await here.new_channel("chat")).startswith("chat.")
    for sender in (here, there):
        await sender.send(channel, HELLO)
        assert await got(here, channel) == HELLO
    with pytest.raises(AssertionError, match="another process"):
        await there.receive(channel)
    assert len({server().client_prefix, here.client_prefix, there.client_prefix}) == 3


@async_test
async def test_messages_to_unknown_channel_names_are_dropped():
    layer, gone = server(0), server(1)
    channel = await joined(gone, "room")
    await gone.close()
    for name in (channel, "specific.abc!def", f"specific.{uuid.uuid4().hex}abcd!def"):
        await layer.send(name, HELLO)
        await layer.group_add("room", name)
        await layer.group_discard("room", name)
    await layer.group_send("room", HELLO)
    assert await layer.group_channels("room") == []


# ---------------------------------------------------------------- messages


@both_layers
@async_test
async def test_plain_data_arrives_and_each_consumer_gets_its_own_copy():
    here, there = server(0), server(1)
    channels = [await joined(here, "room") for _ in range(3)]
    message = {"type": "x", 1: [None, True, -1.5, b"\x00", "ä"], "deep": {"2": {}}, "t": (1, 2)}
    await there.group_send("room", message)
    message[1] = "changed by its sender"
    for channel in channels:
        received = await got(here, channel)
        assert received == {
            "type": "x", 1: [None, True, -1.5, b"\x00", "ä"], "deep": {"2": {}}, "t": [1, 2],
        }  # fmt: skip
        received["deep"]["2"]["changed"] = "by a consumer"


@async_test
async def test_messages_have_up_to_16_mib():
    here, there = server(0), server(1)
    channel = await joined(here, "room")
    size = 16 * 1024 * 1024 - 32
    await there.group_send("room", {"data": bytes(size)})
    assert len((await got(here, channel))["data"]) == size
    for send, to in ((there.send, channel), (there.group_send, "room")):
        with pytest.raises(MessageTooLarge):
            await send(to, {"data": bytes(size + 32)})


@async_test
async def test_projects_can_override_the_format():
    class Repr(ChannelLayer):
        def serialize(self, message):
            return repr(message).encode()

        def deserialize(self, message):
            return eval(message)

    layer = Repr()
    channel = await joined(layer, "room")
    await layer.group_send("room", {"set": {1, 2}})
    assert await got(layer, channel) == {"set": {1, 2}}


@both_layers
@async_test
async def test_messages_of_one_sender_keep_their_order():
    here, there = server(0, capacity=1000), server(1)
    channel = await joined(here, "room")
    for number in range(200):
        if number % 2:
            await there.send(channel, {"number": number})
        else:
            await there.group_send("room", {"number": number})
    assert await numbers(here, channel, 200) == [*range(200)]


# ---------------------------------------------------------------- capacity


@both_layers
@async_test
async def test_full_consumer_keeps_its_queued_messages(caplog, monkeypatch):
    monkeypatch.setattr("crdtpubsub.django.peers.SEND_S", WAIT_S)  # a late refusal is not raised
    caplog.set_level(logging.INFO)
    here, there = server(0, capacity=3), server(1, capacity=3)
    full, other = await joined(here, "room"), await joined(here, "room")
    for number in range(3):
        await there.send(full, {"number": number})
    for sender in (here, there):
        with pytest.raises(ChannelFull):
            await sender.send(full, {"number": "refused"})
        await sender.group_send("room", {"number": "for one"})
    assert await numbers(here, full, 3) == [0, 1, 2]
    await assert_queue_empty(here, full)
    assert await numbers(here, other, 2) == ["for one"] * 2
    await swept()
    [record] = caplog.records
    assert record.levelno == logging.WARNING
    assert f"skips {full}, which has reached its capacity of 3 " in record.getMessage()


@async_test
async def test_the_first_pattern_that_matches_gives_the_capacity():
    layer = server(capacity=3, channel_capacity={re.compile("big.*"): 5, "*.x*": 1, "big*": 2})
    for name, capacity in (("big.x", 5), ("small.x", 1), ("normal", 3)):
        for _ in range(capacity):
            await layer.send(name, HELLO)
        with pytest.raises(ChannelFull):
            await layer.send(name, HELLO)


# ---------------------------------------------------------------- groups


@async_test
async def test_group_members_are_listed_in_every_process():
    here, there = server(0), server(1)
    one, other = await joined(here, "room"), await joined(there, "room")
    await here.group_add("room", "jobs")
    for layer in (here, there, server(2)):
        assert sorted(await layer.group_channels("room")) == sorted([one, other, "jobs"])
        assert await layer.group_channels("another") == []
    await here.group_discard("room", one)
    await here.group_discard("room", one)
    await here.group_discard("room", other)  # of another process
    await there.group_discard("room", "jobs")
    await wait_until_empty(here, "room")


# ---------------------------------------------------------------- normal channels


@async_test
async def test_messages_wait_for_a_reader():
    here, there = server(0, capacity=3), server(1)
    for number in range(3):
        await here.send("jobs", {"number": number})
    with pytest.raises(ChannelFull):
        await here.send("jobs", HELLO)
    assert await numbers(there, "jobs", 3) == [0, 1, 2]
    await here.send("more", HELLO)
    assert await got(here, "more") == HELLO


@both_layers
@async_test
async def test_a_group_can_contain_a_normal_channel():
    here, there = server(0), server(1)
    await here.group_add("room", "jobs")
    await here.group_add("room", "jobs")
    consumer = await joined(here, "room")
    await there.group_send("room", HELLO)
    assert await got(here, "jobs") == await got(here, consumer) == HELLO
    await there.group_discard("room", "jobs")
    await there.group_send("room", HELLO)
    await there.send("jobs", {"type": "last"})
    assert await got(here, "jobs") == {"type": "last"}


# ---------------------------------------------------------------- settings


def test_unknown_settings_are_refused_by_name():
    with pytest.raises(InvalidChannelLayerError, match="'hosts': one host needs no server"):
        new_layer(hosts=[("localhost", 6379)])
    with pytest.raises(InvalidChannelLayerError, match="'capacty': valid keys are prefix, expiry"):
        new_layer(capacty=3)
    new_layer(group_expiry=1, prefix="x")
    for wrong in (
        {"expiry": 0},
        {"expiry": "60"},
        {"group_expiry": None},
        {"group_expiry": 0},
        {"group_expiry": "60"},
        {"secret_key": ""},
        {"secret_key": 7},
        {"capacity": 0},
        {"capacity": 1.5},
        {"channel_capacity": {"jobs": 0}},
        {"channel_capacity": {"jobs": "7"}},
    ):
        with pytest.raises(InvalidChannelLayerError, match=next(iter(wrong))):
            new_layer(**wrong)


@async_test
async def test_other_projects_and_prefixes_are_separate():
    layer = server(0)
    channel = await joined(layer, "room")
    strangers = [server(0, prefix="other"), server(1, prefix="other")]
    await asyncio.gather(*[stranger.new_channel() for stranger in strangers])
    with override_settings(SECRET_KEY="another"):
        strangers += [server(0), server(1)]
        await asyncio.gather(*[stranger.new_channel() for stranger in strangers])
    for stranger in strangers:
        await stranger.group_send("room", HELLO)
        assert await stranger.group_channels("room") == []
    await assert_queue_empty(layer, channel)


@pytest.mark.parametrize("in_environment", [True, False])
@async_test
async def test_workers_of_a_host_can_share_a_port_in_the_settings(in_environment, monkeypatch):
    endpoint = f"tcp://127.0.0.1:{free_port(4)}"
    config = {"bind": endpoint, "advertise": endpoint, "seeds": [endpoint]}
    if in_environment:
        for name in config:
            monkeypatch.setenv(f"CRDTPUBSUB_{name.upper()}", endpoint)
        config = {}
    workers = [server(number, **config) for number in range(3)]
    channels = [await joined(worker, "room") for worker in workers]
    for worker in workers:
        assert sorted(await worker.group_channels("room")) == sorted(channels)


# ---------------------------------------------------------------- life


def test_the_layer_can_be_used_in_any_thread_and_event_loop():
    layer = server()
    channel = async_to_sync(joined)(layer, "room")

    def send(number):
        async_to_sync(layer.group_send)("room", {"number": number})

    with ThreadPoolExecutor(10) as pool:
        list(pool.map(send, range(50)))
    assert sorted(async_to_sync(numbers)(layer, channel, 50)) == [*range(50)]


def test_a_forked_process_reads_a_channel_that_its_parent_has_read():
    layer = server()

    async def read():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(layer.receive("jobs"), 0.01)

    asyncio.run(layer.send("jobs", HELLO))
    assert asyncio.run(got(layer, "jobs")) == HELLO
    assert os.waitpid(forked(lambda: asyncio.run(read())), 0)[1] == 0


@async_test
async def test_given_node_keeps_prefixes_apart_and_given_scope_does_not():
    async with Node() as node:
        scope = node.scope("mine")
        for given in (node, scope):
            a, b = server(node=given, prefix="a"), server(node=given, prefix="b")
            channel = await joined(a, "room")
            assert node.id in channel
            assert await b.group_channels("room") == ([channel] if given is scope else [])
            await a.group_send("room", HELLO)
            assert await got(a, channel) == HELLO
            await a.close()
            assert scope.channels() == (), "the scope is still open"
        with pytest.raises(ConfigError, match=r"combined with node options.*cluster"):
            server(node=node, cluster="shop")
        for invalid in (7, node.scope("large", sharded=True)):
            with pytest.raises(ConfigError, match="node must"):
                server(node=invalid)
    with pytest.raises(ClosedError):
        await a.group_send("room", HELLO)


@both_layers
@async_test
async def test_consumer_on_a_draining_node_gets_the_messages_of_its_groups():
    here, there = server(0), server(1)
    channel = await joined(here, "eve")
    async with draining(node := await Node.shared()):
        await node.synced(timeout=WAIT_S)
        await there.group_send("eve", {"type": "logout"})
        assert await got(here, channel) == {"type": "logout"}
        with pytest.raises(ClosedError, match="drain"):
            await here.new_channel()
