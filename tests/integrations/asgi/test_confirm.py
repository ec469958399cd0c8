"""The caller of `publish` or of a logout learns whether the workers have got it."""

from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Config, ConfigError, Node, UnreachableError
from crdtpubsub.asgi import Channels, TestClient
from tests.integrations.asgi.direct import by_token, site
from tests.integrations.asgi.logouts import CALLS, each_call, ended, three_workers
from tests.support.brokers import Broker, linked
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, nodes, until

pytestmark = pytest.mark.net

ALL_CALLS = {**CALLS, "publish": lambda sockets, **options: sockets.publish("room", {}, **options)}


@each_call
@pytest.mark.parametrize("kind", ["mesh", "sharded"])
@async_test
async def test_confirmed_logout_returns_none(call, kind, caplog):
    async with three_workers(kind) as (one, _, script):
        assert await CALLS[call](script, confirm=WAIT_S) is None  # nobody is online
        async with TestClient(one, token="eve") as eve:
            await eve.join("room")
            assert await CALLS[call](script, confirm=WAIT_S) is None
            await ended(eve, call)
    assert not caplog.text


@each_call
@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_confirmed_logout_raises_for_a_silent_worker_which_acts_later(call, sharded):
    async with nodes(2, config=PATIENT) as made:
        worker, script = (Channels(by_token, node=x.scope("s", sharded=sharded)) for x in made)
        async with TestClient(worker, token="eve") as eve:
            await eve.join("room")
            await script.presences("another room")
            with io_thread_busy(made[0]), pytest.raises(UnreachableError, match="'n0'"):
                await CALLS[call](script, confirm=0.05)
            await ended(eve, call)


@each_call
@pytest.mark.parametrize("confirm", [0, True, "5", float("nan")])
@async_test
async def test_invalid_confirm_removes_nobody(call, confirm):
    async with site() as (sockets, _), TestClient(sockets, token="eve") as eve:
        await eve.join("room")
        with pytest.raises(ConfigError, match="confirm must be a positive number"):
            await CALLS[call](sockets, confirm=confirm)
        assert "eve" in await sockets.presences("room")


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


@pytest.mark.parametrize("call", ALL_CALLS)
@async_test
async def test_process_without_browsers_and_peers_warns_once(call, caplog):
    async with Node(cluster="shop"), Node(cluster="shopp") as script:
        sockets = Channels(by_token, node=script)
        for _ in range(2):
            await ALL_CALLS[call](sockets)
    (warning,) = caplog.messages
    assert "reached nobody: this process serves no browsers" in warning
    assert "in cluster 'shopp', and others run in 'shop'" in warning


@pytest.mark.parametrize("call", ALL_CALLS)
@async_test
async def test_empty_topic_is_no_reason_for_a_warning(call, caplog):
    async with Node(cluster="shop"), Node(cluster="shop") as script:
        await ALL_CALLS[call](Channels(by_token, node=script))
    async with site() as (sockets, node):
        async with TestClient(sockets, token="ann") as ann:
            await ann.join("other")
            await ALL_CALLS[call](Channels(by_token, node=node))
        await ALL_CALLS[call](sockets)
    assert not caplog.text
