"""Two applications never share the default cluster by accident."""

import sys
from contextlib import ExitStack

import pytest

from crdtpubsub import ConfigError, SyncNode
from crdtpubsub._transport.discovery.local import RUNTIME_DIR
from crdtpubsub._transport.discovery.seeds import rendezvous
from crdtpubsub.cli.__main__ import main
from tests.support.brokers import Broker
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net

SECRET = "5" * 64
OFFER = "set CRDTPUBSUB_CLUSTER=default"


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Start a node as if in the virtual environment with this name."""
    with ExitStack() as stack:

        def start(environment, **options):
            with monkeypatch.context() as patch:
                patch.setattr(sys, "prefix", str(tmp_path / environment))
                node = SyncNode(**options)
            return stack.enter_context(node)

        yield start


@pytest.fixture
def broker():
    with Broker("nats") as server:
        yield server


def assert_connected(a, b):
    assert [peer.node for peer in b.met(1, timeout=WAIT_S)] == [a.id]


def test_second_application_is_refused_while_the_first_runs(start):
    shop = start("shop")
    with pytest.raises(ConfigError, match=f"no cluster name.*environment '.*shop'.*{OFFER}"):
        start("blog")
    assert rendezvous("default").others() == (shop.endpoint,)
    assert shop.peers() == ()
    shop.close()
    assert start("blog").met(0, timeout=WAIT_S) == ()


def test_nodes_of_one_environment_need_no_name(start):
    assert_connected(start("shop"), start("shop"))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"cluster": "default"}, {}),
        ({}, {"cluster": "default"}),
        ({"secret": SECRET}, {"secret": SECRET}),
    ],
)
def test_argument_counts_as_a_name(start, first, second):
    assert_connected(start("old", **first), start("new", **second))


def test_command_of_another_environment_may_look(start, capsys):
    start("shop", name="web")
    assert main(["peers", "--timeout", str(WAIT_S)]) == 0
    assert "web" in capsys.readouterr().out


@pytest.mark.parametrize("bind", [None, "tcp://127.0.0.1:*"])
def test_node_of_a_broker_needs_a_name(start, broker, bind, monkeypatch, tmp_path):
    monkeypatch.delenv("CRDTPUBSUB_CLUSTER")
    monkeypatch.setenv(RUNTIME_DIR, str(tmp_path))  # it separates nothing on a broker
    with pytest.raises(ConfigError, match=f"no cluster name.*broker.*{OFFER}"):
        start("shop", broker=broker.url, bind=bind)
