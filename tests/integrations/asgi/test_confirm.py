"""The caller of `publish` or of a logout learns whether the workers have got it."""

import re
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Config, Node, UnreachableError
from crdtpubsub._api.for_integrations.joining import silent_peers
from crdtpubsub.asgi import Channels, TestClient, removals
from tests.integrations.asgi.direct import await_in_thread, by_token
from tests.integrations.asgi.logouts import CALLS, each_call_and_kind, ended
from tests.support.brokers import Broker, linked
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, stalled
from tests.support.internals import core_of
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, nodes, until

pytestmark = pytest.mark.net

ALL_CALLS = {**CALLS, "publish": lambda sockets, **options: sockets.publish("room", {}, **options)}


@async_test
async def test_confirm_raises_unless_all_workers_have_the_event():
    async with nodes(2, config=PATIENT) as made:
        worker, job = (Channels(by_token, node=node) for node in made)
        await job.publish("room", {"n": 0}, confirm=10)  # nobody is online
        async with TestClient(worker, token="ann") as ann:
            await ann.join("room")
            await made[0].synced()
            await job.publish("room", {"n": 1}, confirm=10)
            assert await ann.receive("room") == {"n": 1}
            async with stalled(made[0]):
                with pytest.raises(UnreachableError):
                    await job.publish("room", {"n": 2}, confirm=0.05)


@each_call_and_kind
@pytest.mark.parametrize("confirm", [None, 0.05])
@async_test
async def test_silent_worker_is_named_and_acts_later(call, kind, confirm, monkeypatch, caplog):
    for limit in ("CONFIRM_S", "LIST_S"):
        monkeypatch.setattr(removals, limit, 0.05)
    async with nodes(2, config=PATIENT) as made:
        scopes = [node.scope("s", sharded=kind == "sharded") for node in made]
        worker, script = (Channels(by_token, node=scope) for scope in scopes)
        async with TestClient(worker, token="eve") as eve:
            await eve.join("room")
            await script.presences("another room")
            words = "a web process has not confirmed that .*'n0'"
            with core_of(made[0]).lock:
                if confirm:
                    with pytest.raises(UnreachableError, match=words):
                        await_in_thread(CALLS[call](script, confirm=confirm))
                else:
                    await_in_thread(CALLS[call](script))
                    assert re.search(words, caplog.text)
                if (call, kind) == ("remove", "mesh"):
                    assert not silent_peers(scopes[1])  # or the next join would not wait for it
            await ended(eve, call)


@asynccontextmanager
async def worker_off_the_broker():
    """Yield the URL of a broker, and a node that has hidden the worker on which eve is online."""
    with Broker("redis") as broker:
        async with (
            Line(broker.port) as line,
            Node(broker=f"redis://127.0.0.1:{line.port}", name="worker") as worker,
            Node(broker=broker.url) as admin,
            TestClient(Channels(by_token, node=worker), token="eve") as eve,
        ):
            await linked(worker, admin)
            await eve.join("room")
            await admin.wait_for("web:room", timeout=WAIT_S)
            await line.close()
            await until(lambda: not admin.count("web:room"))
            yield broker.url, admin


@pytest.mark.slow
@async_test
async def test_worker_that_is_off_the_broker_is_unconfirmed(caplog):
    async with worker_off_the_broker() as (url, admin), Node(broker=url) as script:
        for node in (admin, script):
            caplog.clear()
            await Channels(by_token, node=node).disconnect("eve")
            assert "a web process has not confirmed that 'eve' is disconnected" in caplog.text
            for call in CALLS.values():
                with pytest.raises(UnreachableError, match=r"has not confirmed that .*: .*worker"):
                    await call(Channels(by_token, node=node), confirm=0.2)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_logout_says_how_long_a_worker_is_hidden_and_that_the_others_confirmed():
    async with nodes(2, config=Config(suspicion_max_mult=1)) as (lost, healthy):
        here, there = (Channels(by_token, node=x) for x in (healthy, lost))
        async with TestClient(here, token="ann") as ann, TestClient(there, token="eve") as eve:
            await ann.join("room")
            await eve.join("room")
            await healthy.converged(timeout=WAIT_S)
            with io_thread_busy(lost):
                await until(lambda: healthy.peers()[0].state == "down", timeout=3 * WAIT_S)
                words = r"'n0' is hidden, and has been for \d+ s .* other workers have confirmed"
                with pytest.raises(UnreachableError, match=words):
                    await here.disconnect("eve", confirm=WAIT_S)


@pytest.mark.parametrize("call", ["publish", "remove", "disconnect"])
@async_test
async def test_process_without_browsers_and_peers_warns_once(call, caplog):
    async with Node(cluster="shop"), Node(cluster="shopp") as script:
        sockets = Channels(by_token, node=script)
        for _ in range(2):
            await ALL_CALLS[call](sockets)
    (warning,) = caplog.messages
    assert "reached nobody: this process serves no browsers" in warning
    assert "in cluster 'shopp', and others run in 'shop'" in warning
