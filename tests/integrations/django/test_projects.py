"""Projects in different Python environments run on one host without a cluster name."""

import sys
from contextlib import contextmanager

import pytest
from django.conf import ENVIRONMENT_VARIABLE, LazySettings

from crdtpubsub import ConfigError, Node, SyncNode
from crdtpubsub._api.node import other_shared_nodes
from crdtpubsub.django import ChannelLayer, PubSubChannelLayer, addressing
from tests.integrations.django.helpers import HELLO, got, joined
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net

REFUSAL = "no cluster name.*environment '.*shop'"


@pytest.fixture(autouse=True)
def _cluster():
    """Use no private cluster, whose runtime directory would count as a name."""


@contextmanager
def process_in(environment):
    """Act as another process, which runs in the virtual environment with this name."""
    with pytest.MonkeyPatch.context() as patch, other_shared_nodes():
        patch.setattr(sys, "prefix", environment)
        yield


@pytest.mark.parametrize("layer_type", [ChannelLayer, PubSubChannelLayer])
@async_test
async def test_secret_key_alone_separates_the_layers(layer_type):
    with process_in("shop"):
        shop = layer_type(secret_key="shop")
        customer = await joined(shop, "room")
        with process_in("blog"):
            blog = layer_type(secret_key="blog")
            reader = await joined(blog, "room")
            await blog.group_send("room", {"type": "post"})
            assert await got(blog, reader) == {"type": "post"}
            with process_in("script"):
                await layer_type(secret_key="shop").group_send("room", HELLO)
                assert await got(shop, customer) == HELLO


@async_test
async def test_shared_node_of_a_layer_is_refused_beside_another_application():
    with process_in("shop"):
        shop = ChannelLayer(secret_key="shop")
        await joined(shop, "room")
        await Node.shared()
        with process_in("blog"):
            blog = ChannelLayer(secret_key="blog")
            reader = await joined(blog, "room")
            with pytest.raises(ConfigError, match=REFUSAL):
                await Node.shared()
            with pytest.raises(ConfigError, match=REFUSAL):
                SyncNode.shared()
            with pytest.raises(ConfigError, match=REFUSAL):
                await Node().start()
            await blog.group_send("room", HELLO)
            assert await got(blog, reader) == HELLO
            with process_in("shop"):  # the refused node blocks no new worker
                assert len((await Node.shared()).peers()) == 2


@async_test
async def test_layers_outside_a_project_refuse_each_other(monkeypatch):
    monkeypatch.setattr(addressing, "settings", LazySettings())  # not configured
    monkeypatch.delenv(ENVIRONMENT_VARIABLE)
    with process_in("shop"):
        await joined(ChannelLayer(), "room")
        with process_in("blog"), pytest.raises(ConfigError, match=REFUSAL):
            await joined(ChannelLayer(), "room")
