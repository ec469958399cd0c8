"""Seeds and peers that stay out of reach cause one warning, with the cause."""

import asyncio
import logging

import pytest

from crdtpubsub import Node
from crdtpubsub._runtime.io import isolation
from crdtpubsub._runtime.reports import throttle
from crdtpubsub._transport.discovery import names
from tests.runtime.helpers import ours
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of, runtime_of
from tests.support.nodes import PATIENT, WAIT_S, nodes, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net

BIND = "tcp://127.0.0.1:*"
SECRET = "the secret of this cluster"


@pytest.fixture(autouse=True)
def _only_when_asked(monkeypatch):
    """Make only `warnings_after` end the patience, however slowly the test runs."""
    monkeypatch.setattr(isolation, "PATIENCE_S", 1000)
    monkeypatch.setattr(isolation, "SPARE_SEED_PATIENCE_S", 4000)
    monkeypatch.setattr(throttle, "REPEAT_S", 0)

    def resolve(host):
        if host == "nowhere":
            raise OSError("no such name")
        return {"twice": ("127.0.0.1", "127.0.0.2")}.get(host, (host,))

    monkeypatch.setattr(names, "resolve", resolve)


def warnings_after(node, caplog, *times_s):
    """Return the warnings if the node's present state lasts until each of these times."""
    watch = isolation.Isolation(core_of(node), runtime_of(node).addresses.seeds, 0)
    caplog.clear()
    for now in (0, *times_s):
        watch.check(now)
    lines = ours(caplog, logging.WARNING)
    return [x for x in lines if x.startswith(node.name) and "handshake_failed" not in x]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("port", "refuses connections: the port is wrong"),
        ("name", "cannot be resolved: no such name"),
        ("secret", "the secret differs"),
        ("cluster", "it has another cluster name"),
    ],
)
@async_test
async def test_seed_that_never_answers(fault, cause, caplog):
    async with Node(BIND, secret=SECRET) as seed:
        wrong = {
            "port": {"seeds": [f"tcp://127.0.0.1:{free_port()}"]},
            "name": {"seeds": ["tcp://nowhere:7400"]},
            "secret": {"secret": "another secret of a cluster"},
            "cluster": {"cluster": "shop"},
        }[fault]
        options = {"seeds": [seed.endpoint], "secret": SECRET, **wrong}
        async with Node(BIND, name="apart", wait_for_peers=False, **options) as node:
            await until(lambda: cause in "".join(warnings_after(node, caplog, 1000)))
            assert warnings_after(node, caplog, 999) == []
            [warning] = warnings_after(node, caplog, 1000, 9000)
    assert "this node is isolated" in warning
    assert options["seeds"][0] in warning


@async_test
async def test_running_node_warns_by_itself(caplog, monkeypatch):
    monkeypatch.setattr(isolation, "PATIENCE_S", 0)
    node = Node(BIND, seeds=[seed := f"tcp://127.0.0.1:{free_port()}"], wait_for_peers=False)
    events = node.events()
    async with node:
        await until(lambda: "no seed answers" in caplog.text)
        assert (await anext(events)).endpoint == seed


@async_test
async def test_listener_warns_of_a_wrong_secret_once_it_has_started(caplog, monkeypatch):
    async with (
        Node(BIND, secret=SECRET, name="seed") as seed,
        Node(
            BIND, secret="another secret of a cluster", seeds=[seed.endpoint], wait_for_peers=False
        ),
    ):
        await until(lambda: seed.stats().counters["noted_key_refused"])
        assert "seed: " not in caplog.text
        monkeypatch.setattr(isolation, "PATIENCE_S", 0)
        await until(lambda: "wrong secret; give all nodes" in caplog.text, timeout=3 * WAIT_S)


@async_test
async def test_peer_that_is_listed_but_cannot_be_reached(caplog):
    """A node with a routable address dials no loopback address except its seeds."""
    async with (
        nodes(2) as (hub, far),
        Node(BIND, seeds=[hub.endpoint], advertise="tcp://twice:*", wait_for_peers=False) as node,
    ):
        await until(lambda: [x.state for x in node.peers() if x.node == far.id] == ["alive"])
        [warning] = warnings_after(node, caplog, 1000)
        assert "a peer is running, but this node cannot connect to it" in warning
        assert f"n1 at {far.endpoint}" in warning


@async_test
async def test_closing_node_does_not_report_the_peers_that_have_its_goodbye(caplog):
    async with nodes(4, config=PATIENT) as (node, slow, stays, ends):
        await slow.client("c").join("room")
        await node.wait_for("room", 1, timeout=WAIT_S)
        async with stalled(slow):
            node.publish_nowait("room", "prolongs the close")
            closing = asyncio.create_task(node.close())
            await until(lambda: all(node.id != x.node for x in [*stays.peers(), *ends.peers()]))
            await ends.close()
            assert warnings_after(node, caplog, 1000) == []
            assert not closing.done()
        await closing
