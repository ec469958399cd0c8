"""`Node.shared()` without arguments uses the connection settings of an integration, or raises."""

import subprocess
import sys
from typing import Final

import pytest

from crdtpubsub import ConfigError, SyncNode
from crdtpubsub._api.node import other_shared_nodes
from crdtpubsub.testing import private_cluster

LOOPBACK: Final = "tcp://127.0.0.1:*"
DJANGO: Final = """
import asyncio, sys
from django.conf import settings
from crdtpubsub import SyncNode

config = {"bind": sys.argv[1], "seeds": [sys.argv[1]], "cluster": "shop"}
layers = {"default": {"BACKEND": "crdtpubsub.django.ChannelLayer", "CONFIG": config}}
settings.configure(SECRET_KEY="test", CHANNEL_LAYERS=layers)  # without the app
node = SyncNode.shared()
node.met(1, timeout=30)

from channels.layers import get_channel_layer
from crdtpubsub.django import ChannelLayer
layers = [get_channel_layer(), ChannelLayer()]  # one without settings uses that node too
print(all(node.id in asyncio.run(layer.new_channel()) for layer in layers))
"""


@pytest.fixture(autouse=True)
def _shared_nodes():
    with other_shared_nodes():
        yield


@pytest.fixture(
    params=[
        ("channels", "django", "ChannelLayer"),
        ("socketio", "socketio", "AsyncManager"),
        ("socketio", "socketio", "Manager"),
        ("broadcaster", "broadcaster", "Backend"),
    ],
    ids=lambda parts: parts[-1],
)
def integration(request):
    library, module, name = request.param
    pytest.importorskip(library, reason=f"{library} is not installed: pip install -e '.[dev]'")
    return getattr(pytest.importorskip(f"crdtpubsub.{module}"), name)


def test_shared_node_reaches_the_cluster_of_the_integration(integration):
    with SyncNode(LOOPBACK, cluster="shop") as seed:
        options = {"seeds": [seed.endpoint], "cluster": "shop"}
        integration(**options)
        integration(seeds=(seed.endpoint,), cluster="shop", insecure=False)  # the same connection
        node = SyncNode.shared()
        node.met(1, timeout=30)
        assert [peer.node for peer in node.peers()] == [seed.id]
        assert node.id == SyncNode.shared(**options).id
        assert SyncNode.shared(name="explicit").peers() == ()


def test_integration_after_the_shared_node_raises(integration):
    node = SyncNode.shared()
    with pytest.raises(ConfigError, match="already running without the cluster of"):
        integration(cluster="shop")
    integration(insecure=False)  # no connection setting
    assert SyncNode.shared().id == node.id


def test_different_settings_make_the_shared_node_raise(integration):
    integration(cluster="shop")
    integration(cluster="blog")
    with pytest.raises(ConfigError, match="different connection settings"):
        SyncNode.shared()
    assert SyncNode.shared(cluster="blog").healthy


def test_private_cluster_keeps_the_shared_node_isolated(integration):
    integration(cluster="shop")
    with private_cluster():
        assert SyncNode.shared().id != SyncNode.shared(cluster="shop").id


@pytest.mark.slow
def test_settings_of_django_apply_before_the_layer_is_used_and_on_a_taken_port():
    pytest.importorskip("channels", reason="channels is not installed: pip install -e '.[dev]'")
    with SyncNode(LOOPBACK, cluster="shop") as worker:
        command = [sys.executable, "-c", DJANGO, worker.endpoint]
        assert subprocess.check_output(command, text=True).strip() == "True"
