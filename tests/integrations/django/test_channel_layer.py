"""The channel layer by its specification, over two or three nodes in this process."""

import asyncio
import logging
import os
import random
import re
import threading
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any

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
    got,
    joined,
    new_layer,
    server,
    wait_until_empty,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, draining, forked, until

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("backend")]

# ---------------------------------------------------------------- names


@async_test
async def test_a_name_from_new_channel_works_from_every_process() -> None:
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
async def test_invalid_names_are_a_type_error() -> None:
    layer = server()
    for name in ("", "a b", "ä", "x" * 100, "a!b!c", None):
        with pytest.raises(TypeError):
            await layer.send(name, HELLO)  # type: ignore[arg-type]
        with pytest.raises(TypeError):
            await layer.receive(name)  # type: ignore[arg-type]
        with pytest.raises(TypeError):
            await layer.group_send(name, HELLO)  # type: ignore[arg-type]
    for call in (layer.group_add, layer.group_discard):
        with pytest.raises(TypeError):
            await call("a group", "channel")
        with pytest.raises(TypeError):
            await call("group", "a channel")
    with pytest.raises(TypeError):
        await layer.new_channel("x" * 60)


@async_test
async def test_messages_to_unknown_channel_names_are_dropped() -> None:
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


@async_test
async def test_plain_data_arrives_and_each_consumer_gets_its_own_copy() -> None:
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
async def test_what_cannot_be_packed_is_an_error_of_the_sender() -> None:
    layer = server()
    channel = await joined(layer, "room")
    for value in (uuid.uuid4(), Decimal(1), object(), {1, 2}, 2**70):
        for send, to in ((layer.send, channel), (layer.group_send, "room")):
            with pytest.raises((TypeError, ValueError)):
                await send(to, {"type": "x", "value": value})
    assert await assert_queue_empty(layer, channel)


@async_test
async def test_messages_have_up_to_16_mib() -> None:
    here, there = server(0), server(1)
    channel = await joined(here, "room")
    size = 16 * 1024 * 1024 - 32
    await there.group_send("room", {"data": bytes(size)})
    assert len((await got(here, channel))["data"]) == size
    for send, to in ((there.send, channel), (there.group_send, "room")):
        with pytest.raises(MessageTooLarge):
            await send(to, {"data": bytes(size + 32)})


@async_test
async def test_projects_can_override_the_format() -> None:
    class Repr(ChannelLayer):  # type: ignore[misc]
        def serialize(self, message: Any) -> bytes:
            return repr(message).encode()

        def deserialize(self, message: bytes) -> Any:
            return eval(message)

    layer = Repr()
    channel = await joined(layer, "room")
    await layer.group_send("room", {"set": {1, 2}})
    assert await got(layer, channel) == {"set": {1, 2}}


@async_test
async def test_messages_of_one_sender_keep_their_order() -> None:
    here, there = server(0, capacity=1000), server(1)
    channel = await joined(here, "room")
    for number in range(200):
        if number % 2:
            await there.send(channel, {"number": number})
        else:
            await there.group_send("room", {"number": number})
    assert [(await got(here, channel))["number"] for _ in range(200)] == [*range(200)]


# ---------------------------------------------------------------- capacity


@async_test
async def test_full_consumer_keeps_its_queued_messages(caplog, monkeypatch) -> None:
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
    assert [(await got(here, full))["number"] for _ in range(3)] == [0, 1, 2]
    assert await assert_queue_empty(here, full)
    assert [(await got(here, other))["number"] for _ in range(2)] == ["for one"] * 2
    await until(lambda: caplog.records)  # without a confirmation, the next sweep logs it
    [record] = caplog.records
    assert record.levelno == logging.WARNING
    assert f"skips {full}, which has reached its capacity of 3 " in record.getMessage()


@async_test
async def test_the_first_pattern_that_matches_gives_the_capacity() -> None:
    layer = server(capacity=3, channel_capacity={re.compile("big.*"): 5, "*.x*": 1, "big*": 2})
    for name, capacity in (("big.x", 5), ("small.x", 1), ("normal", 3)):
        for _ in range(capacity):
            await layer.send(name, HELLO)
        with pytest.raises(ChannelFull):
            await layer.send(name, HELLO)


# ---------------------------------------------------------------- groups


@async_test
async def test_a_consumer_that_joined_is_reached_by_every_process() -> None:
    servers = [server(number) for number in range(3)]
    await asyncio.gather(*[layer.new_channel() for layer in servers])
    for round_ in range(20):
        channel = await joined(servers[0], f"room{round_}")
        for sender in servers:
            await sender.group_send(f"room{round_}", HELLO)
            assert await got(servers[0], channel) == HELLO


@pytest.mark.nightly
@async_test
async def test_no_message_is_lost_during_churn(caplog: pytest.LogCaptureFixture) -> None:
    here, there = server(0, capacity=1000), server(1)
    channel = await joined(here, "room")
    done = asyncio.Event()

    async def churn_consumers(layer: ChannelLayer) -> None:
        while not done.is_set():
            other = await joined(layer, "room")
            await layer.group_discard("room", other)

    async def restart() -> None:
        while not done.is_set():
            async with Node() as node:
                await joined(server(2), "room")
                await node.met(timeout=WAIT_S)
            await (await Node.shared(insecure=False)).close()

    others = [*map(asyncio.create_task, (churn_consumers(here), churn_consumers(there), restart()))]
    for number in range(300):
        await there.group_send("room", {"number": number})
    done.set()
    await asyncio.gather(*others)
    assert [(await got(here, channel))["number"] for _ in range(300)] == [*range(300)]
    assert "maintenance" not in caplog.text


@async_test
async def test_group_members_are_listed_in_every_process() -> None:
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
    assert await wait_until_empty(here, "room")


@async_test
async def test_a_process_can_add_the_consumer_of_another() -> None:
    here, there = server(0), server(1)
    channel = await there.new_channel()
    await here.group_add("room", channel)
    await here.group_send("room", HELLO)
    assert await got(there, channel) == HELLO
    await here.group_discard("room", channel)
    await there.group_send("room", HELLO)
    assert await assert_queue_empty(there, channel)


# ---------------------------------------------------------------- normal channels


@async_test
async def test_each_message_to_a_normal_channel_goes_to_one_reader() -> None:
    servers = [server(number) for number in range(3)]
    done: list[int] = []

    async def work(layer: ChannelLayer) -> None:
        while True:
            done.append((await layer.receive("jobs"))["number"])

    workers = [asyncio.create_task(work(layer)) for layer in servers[1:]]
    for number in range(100):
        await servers[0].send("jobs", {"number": number})
    await until(lambda: len(done) >= 100)
    assert sorted(done) == [*range(100)]
    for worker in workers:
        worker.cancel()


@async_test
async def test_messages_wait_for_a_reader() -> None:
    here, there = server(0, capacity=3), server(1)
    for number in range(3):
        await here.send("jobs", {"number": number})
    with pytest.raises(ChannelFull):
        await here.send("jobs", HELLO)
    assert [(await got(there, "jobs"))["number"] for _ in range(3)] == [0, 1, 2]
    await here.send("more", HELLO)
    assert await got(here, "more") == HELLO


@async_test
async def test_a_group_can_contain_a_normal_channel() -> None:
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


def test_unknown_settings_are_refused_by_name() -> None:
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
async def test_other_projects_and_prefixes_are_separate() -> None:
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
    assert await assert_queue_empty(layer, channel)


@async_test
async def test_secret_key_replaces_that_of_the_settings() -> None:
    layer = server(0)
    channel = await joined(layer, "room")
    assert await server(1, secret_key="another").group_channels("room") == []
    same = server(1, secret_key=settings.SECRET_KEY)
    with override_settings(SECRET_KEY="another"):
        assert await same.group_channels("room") == [channel]
    with override_settings(SECRET_KEY=""), pytest.raises(ImproperlyConfigured):
        await server(0).group_send("room", HELLO)  # such projects must not hear each other


@pytest.mark.parametrize("in_environment", [True, False])
def test_workers_of_a_host_can_share_a_port_in_the_settings(
    in_environment: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    @async_test
    async def run() -> None:
        with SyncNode("tcp://127.0.0.1:*") as free:
            port = free.endpoint.rpartition(":")[2]
        config = dict.fromkeys(("bind", "advertise", "seeds"), f"tcp://127.0.0.1:{port}")
        if in_environment:
            for name, endpoint in config.items():
                monkeypatch.setenv(f"CRDTPUBSUB_{name.upper()}", endpoint)
            workers = [server(number) for number in range(3)]
        else:
            config["seeds"] = [config["seeds"]]  # type: ignore[assignment]
            workers = [server(number, **config) for number in range(3)]
        channels = [await joined(worker, "room") for worker in workers]
        for worker in workers:
            assert sorted(await worker.group_channels("room")) == sorted(channels)

    run()


# ---------------------------------------------------------------- life


def test_a_layer_that_was_not_used_has_opened_nothing() -> None:
    before = set(threading.enumerate())
    new_layer()
    assert before.issuperset(threading.enumerate())
    assert not [*Path(os.environ["CRDTPUBSUB_RUNTIME_DIR"]).iterdir()]


def test_the_layer_can_be_used_in_any_thread_and_event_loop() -> None:
    layer, errors = server(), []
    channel = async_to_sync(layer.new_channel)()
    async_to_sync(layer.group_add)("room", channel)

    def work(number: int) -> None:
        try:
            for _ in range(5):
                async_to_sync(layer.group_send)("room", {"number": number})
        except Exception as error:  # noqa: BLE001
            errors.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(10)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    numbers = [async_to_sync(layer.receive)(channel)["number"] for _ in range(50)]
    assert sorted(numbers) == sorted([*range(10)] * 5)


@async_test
async def test_a_loop_of_calls_lets_other_tasks_run() -> None:
    layer = server()

    async def never_ends() -> None:
        while True:
            await layer.group_send("empty", HELLO)

    busy = asyncio.create_task(never_ends())
    await asyncio.sleep(0.01)
    busy.cancel()


@async_test
async def test_names_do_not_depend_on_the_random_seed() -> None:
    layer, names = server(), set()
    for _ in range(3):
        random.seed(1)
        names.add(await layer.new_channel())
    assert len(names) == 3


@async_test
async def test_a_node_that_was_closed_is_started_again() -> None:
    layer = server()
    await layer.new_channel()
    SyncNode.shared().close()
    channel = await joined(layer, "room")
    await layer.group_send("room", HELLO)
    assert await got(layer, channel) == HELLO


def test_a_forked_process_reads_a_channel_that_its_parent_has_read() -> None:
    layer = server()

    async def read() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(layer.receive("jobs"), 0.01)

    asyncio.run(layer.send("jobs", HELLO))
    assert asyncio.run(got(layer, "jobs")) == HELLO
    assert os.waitpid(forked(lambda: asyncio.run(read())), 0)[1] == 0


@pytest.mark.parametrize("value", ["text", "long" * 1000, [1], {"a": 1}], ids=type)
def test_a_consumer_cannot_change_the_message_of_another(value: Any) -> None:
    layer = server()
    data = layer.serialize({"value": value})
    taken = layer.deserialize(data).pop("value")
    if not isinstance(taken, str):
        taken.clear()
    assert layer.deserialize(data) == {"value": value}


@async_test
async def test_given_node_keeps_prefixes_apart_and_given_scope_does_not() -> None:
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


@async_test
async def test_consumer_on_a_draining_node_gets_the_messages_of_its_groups() -> None:
    here, there = server(0), server(1)
    channel = await joined(here, "eve")
    async with draining(node := await Node.shared()):
        await node.synced(timeout=WAIT_S)
        await there.group_send("eve", {"type": "logout"})
        assert await got(here, channel) == {"type": "logout"}
        with pytest.raises(ClosedError, match="drain"):
            await here.new_channel()
