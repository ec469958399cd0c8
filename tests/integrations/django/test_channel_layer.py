"""The channel layer by its specification, over two or three nodes in this process."""

import asyncio
import logging
import os
import random
import re
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path

import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, InvalidChannelLayerError, MessageTooLarge
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from crdtpubsub import ClosedError, ConfigError, Node, SyncNode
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
async def test_invalid_names_are_a_type_error():
    layer = server()
    for name in ("", "a b", "ä", "x" * 100, "a!b!c", None):
        with pytest.raises(TypeError):
            await layer.send(name, HELLO)
        with pytest.raises(TypeError):
            await layer.receive(name)
        with pytest.raises(TypeError):
            await layer.group_send(name, HELLO)
    for call in (layer.group_add, layer.group_discard):
        with pytest.raises(TypeError):
            await call("a group", "channel")
        with pytest.raises(TypeError):
            await call("group", "a channel")
    with pytest.raises(TypeError):
        await layer.new_channel("x" * 60)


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
async def test_what_cannot_be_packed_is_an_error_of_the_sender():
    layer = server()
    channel = await joined(layer, "room")
    for value in (uuid.uuid4(), Decimal(1), object(), {1, 2}, 2**70):
        for send, to in ((layer.send, channel), (layer.group_send, "room")):
            with pytest.raises((TypeError, ValueError)):
                await send(to, {"type": "x", "value": value})
    await assert_queue_empty(layer, channel)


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


@both_layers
@async_test
async def test_a_consumer_that_joined_is_reached_by_every_process():
    servers = [server(number) for number in range(3)]
    await asyncio.gather(*[layer.new_channel() for layer in servers])
    for round_ in range(5):
        channel = await joined(servers[0], f"room{round_}")
        for sender in servers:
            await sender.group_send(f"room{round_}", HELLO)
            assert await got(servers[0], channel) == HELLO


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


@async_test
async def test_a_process_can_add_the_consumer_of_another():
    here, there = server(0), server(1)
    channel = await there.new_channel()
    await here.group_add("room", channel)
    await here.group_send("room", HELLO)
    assert await got(there, channel) == HELLO
    await here.group_discard("room", channel)
    await there.group_send("room", HELLO)
    await assert_queue_empty(there, channel)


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


@async_test
async def test_secret_key_replaces_that_of_the_settings():
    layer = server(0)
    channel = await joined(layer, "room")
    assert await server(1, secret_key="another").group_channels("room") == []
    same = server(1, secret_key=settings.SECRET_KEY)
    with override_settings(SECRET_KEY="another"):
        assert await same.group_channels("room") == [channel]
    with override_settings(SECRET_KEY=""), pytest.raises(ImproperlyConfigured):
        await server(0).group_send("room", HELLO)  # such projects must not hear each other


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


def test_a_layer_that_was_not_used_has_opened_nothing():
    before = set(threading.enumerate())
    new_layer()
    assert before.issuperset(threading.enumerate())
    assert not [*Path(os.environ["CRDTPUBSUB_RUNTIME_DIR"]).iterdir()]


def test_the_layer_can_be_used_in_any_thread_and_event_loop():
    layer = server()
    channel = async_to_sync(joined)(layer, "room")

    def send(number):
        async_to_sync(layer.group_send)("room", {"number": number})

    with ThreadPoolExecutor(10) as pool:
        list(pool.map(send, range(50)))
    assert sorted(async_to_sync(numbers)(layer, channel, 50)) == [*range(50)]


@async_test
async def test_names_do_not_depend_on_the_random_seed():
    layer, names = server(), set()
    for _ in range(3):
        random.seed(1)
        names.add(await layer.new_channel())
    assert len(names) == 3


@async_test
async def test_a_node_that_was_closed_is_started_again():
    layer = server()
    await layer.new_channel()
    SyncNode.shared().close()
    channel = await joined(layer, "room")
    await layer.group_send("room", HELLO)
    assert await got(layer, channel) == HELLO


def test_a_forked_process_reads_a_channel_that_its_parent_has_read():
    layer = server()

    async def read():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(layer.receive("jobs"), 0.01)

    asyncio.run(layer.send("jobs", HELLO))
    assert asyncio.run(got(layer, "jobs")) == HELLO
    assert os.waitpid(forked(lambda: asyncio.run(read())), 0)[1] == 0


@pytest.mark.parametrize("value", ["text", "long" * 1000, [1], {"a": 1}], ids=type)
def test_a_consumer_cannot_change_the_message_of_another(value):
    layer = server()
    data = layer.serialize({"value": value})
    taken = layer.deserialize(data).pop("value")
    if not isinstance(taken, str):
        taken.clear()
    assert layer.deserialize(data) == {"value": value}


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
