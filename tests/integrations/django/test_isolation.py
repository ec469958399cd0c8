"""A process that does not reach the others of its project says so, and why."""

import asyncio
from io import StringIO
from typing import Any

import django
import pytest
from django.core.management import CommandError, call_command

from crdtpubsub import Node
from crdtpubsub.django import local
from tests.integrations.django.helpers import HELLO, got, joined, new_layer, server, swept
from tests.support.coroutines import async_test
from tests.support.nodes import until

pytestmark = pytest.mark.net


def warnings_in(caplog):
    records = [record for record in caplog.records if "reach" in record.getMessage()]
    assert {(x.name, x.levelname) for x in records} <= {("crdtpubsub.django", "WARNING")}
    return [record.getMessage() for record in records]


@pytest.mark.parametrize(
    ("config", "direct", "cause"),
    [
        ({"secret_key": "another"}, False, "SECRET_KEY differs from that of web"),
        ({"prefix": "another"}, False, "the same SECRET_KEY, prefix"),
        ({"cluster": "shop"}, False, "is in cluster 'shop', and others run in 'default'"),
        ({"bind": "tcp://127.0.0.1:*"}, True, "their seeds"),
    ],
    ids=["key", "prefix", "cluster", "address"],
)
@async_test
async def test_sender_that_is_apart_warns_once(config, cause, direct, caplog):
    async with Node(name="web") as node:
        web, task = new_layer(node=node), new_layer(**config)
        channel = await joined(web, "room")
        for _ in range(3):
            await (task.send(channel, HELLO) if direct else task.group_send("room", HELLO))
        (warning,) = [text for text in warnings_in(caplog) if "reached nobody" in text]
        assert cause in warning


@async_test
async def test_servers_with_random_keys_warn(caplog, monkeypatch):
    """Each worker reaches its own consumers, so no message reaches nobody."""
    monkeypatch.setattr(local, "SWEEP_S", 0.002)
    workers = [server(number, secret_key=f"key {number}") for number in range(2)]
    channels = [await joined(worker, "room") for worker in workers]
    await until(lambda: len(warnings_in(caplog)) == 2)
    for worker, channel in zip(workers, channels, strict=True):
        await worker.group_send("room", HELLO)
        assert await got(worker, channel) == HELLO
    await swept()
    assert ["SECRET_KEY differs" in text for text in warnings_in(caplog)] == [True, True]


@async_test
async def test_command_lists_whom_it_reaches_and_why_not_the_others():
    django.setup()

    async def check(*arguments):
        await asyncio.to_thread(call_command, "check_channel_layer", *arguments, stdout=output)
        return output.getvalue().splitlines()

    output = StringIO()
    with pytest.raises(CommandError, match=r"no process of this project.*another user"):
        await check()
    with pytest.raises(CommandError, match=r"CHANNEL_LAYERS\['other'\] must be"):
        await check("--layer", "other")
    nodes = [await Node.shared(name=name) for name in ("web", "task", "old", "blog", "plain")]
    configs: list[dict[str, Any]] = [{}, {}, {"secret_key": "old"}, {"prefix": "blog"}]
    layers = [new_layer(node=node, **x) for node, x in zip(nodes, configs, strict=False)]
    await layers[0].new_channel()
    for layer in layers:
        await layer.group_channels("room")
    await (await Node.shared()).close()  # a command is a new process
    *peers, advice = await check()
    assert sorted(peers) == [
        "NOT reached blog: has the prefix 'blog'",
        "NOT reached old: has another SECRET_KEY",
        "NOT reached plain: has not used this channel layer",
        "reached     task: has had no consumer",
        "reached     web: runs consumers",
    ]
    assert "another container" in advice


@async_test
async def test_command_escapes_the_names_of_processes():
    django.setup()
    output = StringIO()
    await new_layer(node=await Node.shared(name="web\u202e")).new_channel()
    await asyncio.to_thread(call_command, "check_channel_layer", stdout=output)
    assert r"web\u202e: " in output.getvalue()
