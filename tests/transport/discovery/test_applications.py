"""Two applications on one host are warned that they share the default cluster."""

import sys
from contextlib import ExitStack

import pytest

from crdtpubsub import Config, SyncNode
from crdtpubsub._transport.discovery import applications
from crdtpubsub._transport.discovery.applications import (
    BESIDE_S,
    OtherApplications,
    this_environment,
)
from crdtpubsub._transport.discovery.seeds import rendezvous
from crdtpubsub.cli.__main__ import main
from tests.support.internals import runtime_of
from tests.support.nodes import WAIT_S, wait_until

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("crdtpubsub_cluster")]

QUICK = Config(discovery_interval_s=0.02)


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Starts a node as if in a virtual environment. All later nodes are of this process's own."""
    monkeypatch.setattr(applications, "BESIDE_S", 0.0)
    with ExitStack() as stack:

        def start(environment=None, **options):
            with monkeypatch.context() as patch:
                if environment is not None:
                    patch.setattr(sys, "prefix", str(tmp_path / environment))
                node = SyncNode(config=QUICK, **options)
            return stack.enter_context(node)

        yield start


def warnings_of(node, caplog):
    """Wait until the node has read the entries of its peers, close it, and return its warnings."""
    peers, addresses = node.met(timeout=WAIT_S), runtime_of(node).addresses
    if (others := addresses._applications) is not None:
        wait_until(lambda: all(others._due_at.get(x.endpoint) == float("inf") for x in peers))
        wait_until(lambda: not addresses._scanner.is_busy)
    node.close()
    return [text for text in caplog.messages if f"{node.name}: unnamed_cluster" in text]


@pytest.mark.parametrize("other", [{}, {"cluster": "default"}])
def test_node_without_a_cluster_name_warns_once(start, caplog, other):
    start("staging", **other)
    (text,) = warnings_of(start(), caplog)
    assert "staging" in text
    assert "CRDTPUBSUB_CLUSTER" in text


def test_naming_the_default_cluster_silences_it_without_a_split(start, caplog):
    start("staging")
    assert warnings_of(start(cluster="default"), caplog) == []


def test_nodes_of_one_environment_are_silent(start, caplog):
    start()
    assert warnings_of(start(), caplog) == []


def test_command_of_another_environment_announces_none(start, monkeypatch):
    start()
    announced, entry = [], type(rendezvous("default"))
    announce = entry.announce

    def record(self, bound, environment):
        announced.append(environment)
        announce(self, bound, environment)

    monkeypatch.setattr(entry, "announce", record)
    assert main(["peers", "--timeout", str(WAIT_S)]) == 0
    assert announced == [""]


def test_only_a_node_that_stays_for_a_minute_counts():
    others = OtherApplications()
    environments = {"command": "", "ours": this_environment(), "a": "'/a'", "b": "'/b'"}

    def find(now, *endpoints):
        return others.find(["command", "ours", *endpoints], environments.get, now)

    assert find(0, "a") is None
    assert find(BESIDE_S - 1, "a") is None
    assert find(BESIDE_S, "b") is None
    assert find(2 * BESIDE_S, "b") == "'/b'"
