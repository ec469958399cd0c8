"""The ASGI lifespan of `Channels.wrap`, and `node_lifespan`."""

import asyncio

import pytest

from crdtpubsub import Codec, Config, ConfigError, Node, SyncNode
from crdtpubsub._api.node import shared_nodes
from crdtpubsub.asgi import Channels, node_lifespan
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import PATIENT, WAIT_S, joined, nodes

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("crdtpubsub_cluster")]


async def authorize(_):
    return None


async def run_lifespan(app, node=None):
    """Start and stop the wrapped application, and return its answers."""
    events, answers = ["lifespan.startup", "lifespan.shutdown"], []

    async def receive():
        return {"type": events.pop(0)}

    async def send(message):
        answers.append(message["type"].removeprefix("lifespan."))

    await Channels(authorize, node=node).wrap(app, "/socket")({"type": "lifespan"}, receive, send)
    return answers


async def unsupported(*_):
    raise ValueError("only HTTP")


@async_test
async def test_wrap_answers_for_an_application_without_lifespan_and_starts_no_node():
    assert await run_lifespan(unsupported) == ["startup.complete", "shutdown.complete"]
    assert shared_nodes() == []


@async_test
async def test_wrap_passes_on_a_failed_startup():
    async def broken(_scope, receive, _send):
        await receive()
        raise OSError("no database")

    with pytest.raises(OSError, match="no database"):
        await run_lifespan(broken)


@async_test
async def test_node_lifespan_closes_every_shared_node():
    async with node_lifespan(None):
        (started,) = shared_nodes()
        assert started is await Node.shared()
        other = await Node.shared(name="other options")
    assert (started.healthy, other.healthy) == (False, False)


@async_test
async def test_lifespan_and_views_share_the_node_with_the_shared_codec():
    codec = Codec.standard()
    Node.set_shared_codec(codec)
    try:
        async with node_lifespan(None):
            node = await Node.shared()
            assert node is await Node.shared(codec=codec)
            assert node.codec is SyncNode.shared().codec is codec
            assert shared_nodes() == [node]
            SyncNode.set_shared_codec(codec)
            with pytest.raises(ConfigError, match="before the first call"):
                Node.set_shared_codec(Codec())
    finally:
        Node.set_shared_codec(None)


@async_test
async def test_lifespan_and_views_share_the_node_with_the_shared_config():
    config = Config(resume_s=7)
    with pytest.raises(ConfigError, match="config must be a Config"):
        Node.set_shared_config({"resume_s": 7})
    SyncNode.set_shared_config(config)
    try:
        async with node_lifespan(None):
            node = await Node.shared(config=Config(resume_s=7))
            assert (shared_nodes(), SyncNode.shared().config) == ([node], config)
            with pytest.raises(ConfigError, match="config must be set before the first call"):
                Node.set_shared_config(Config())
    finally:
        Node.set_shared_config(None)


@async_test
async def test_wrap_flushes_its_node_before_the_shutdown_is_complete():
    async with nodes(2, config=PATIENT) as (node, there):
        reader = await joined(there, "ann", "room")
        await node.wait_for("room", timeout=WAIT_S)
        async with stalled(there):
            await node.publish("room", "last")
            lifespan = asyncio.create_task(run_lifespan(unsupported, node))
            await asyncio.wait([lifespan], timeout=0.1)
            assert not lifespan.done()
        assert "shutdown.complete" in await lifespan
        assert (reader.pending, node.healthy) == (1, True)
