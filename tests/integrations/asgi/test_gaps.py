"""A fault of another process makes only those pages rejoin that may have missed something."""

import pytest

from crdtpubsub import ClosedError
from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub.asgi import Channels, TestClient
from crdtpubsub.asgi.removals import REMOVALS
from tests.integrations.asgi.direct import Raw, by_token, site
from tests.integrations.asgi.logouts import three_workers
from tests.integrations.gaps import signal_gap
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_gap_makes_the_browsers_of_one_worker_join_again():
    async with (
        three_workers() as (here, there, _),
        Raw(here, "ann") as ann,
        Raw(there, "bob") as bob,
    ):
        for page, topic in ((ann, "room"), (ann, "hall"), (bob, "room")):
            await page.join(topic)
        await here.publish("room", {"n": 1})
        signal_gap(here.node)
        await until(lambda: len(ann.events("phx_error")) == 2)
        order = [x[3] for x in ann.frames if x[2] == "room" and x[3] in {"message", "phx_error"}]
        assert order == ["message", "phx_error"]
        await ann.join("room")
        assert await bob.receive("room") == {"n": 1}
        await there.publish("room", {"n": 2})
        assert await ann.receive("room") == await bob.receive("room") == {"n": 2}
        assert bob.events("phx_error") == []


@pytest.mark.tcp("with pipes, a join does not skip a stalled peer")
@async_test
async def test_only_the_topic_that_skipped_a_peer_rejoins(caplog):
    async with nodes(2, config=PATIENT) as (here, there):
        sockets = Channels(by_token, node=here)
        async with TestClient(sockets, token="ann") as ann, TestClient(sockets, token="bob") as bob:
            await ann.join("old")
            async with stalled(there):
                await bob.join("new")
                await bob.join("old")
            with pytest.raises(ClosedError):
                await bob.receive("new")
            await sockets.publish("old", {"text": "hi"})
            assert await ann.receive("old") == await bob.receive("old") == {"text": "hi"}
    assert "pass on_gap" not in caplog.text


@async_test
async def test_all_topics_rejoin_if_the_gap_concerns_removals():
    async with site() as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        (shared_client,) = core_of(node).clients.gap_mailboxes
        signal_gap(node, GapCause.SUBSCRIBE, {shared_client: [REMOVALS]})
        with pytest.raises(ClosedError):
            await ann.receive("room")
