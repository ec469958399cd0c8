"""Pages get registered dataclasses and models as plain JSON objects."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum

import pytest

from crdtpubsub import Codec, Node, PayloadError, PayloadTooLargeError
from crdtpubsub.asgi import Channels, PushError, TestClient
from tests.integrations.asgi.direct import by_token, site
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.payloads import repeated

pydantic = pytest.importorskip("pydantic")
pytestmark = pytest.mark.net


class Team(Enum):
    RED = "red"


class Move(pydantic.BaseModel):
    day: date


@dataclass
class Score:
    total: object


CODEC = Codec.standard(Team, Move, Score)
DAY = date(2030, 1, 2)


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (Score((Team.RED, DAY, Decimal("1.50"))), {"total": ["red", "2030-01-02", "1.50"]}),
        (Move(day=DAY), {"day": "2030-01-02"}),
        ({"all": [Score(Move(day=DAY))]}, {"all": [{"total": {"day": "2030-01-02"}}]}),
    ],
)
@async_test
async def test_objects_in_events_replies_and_metadata(value, plain) -> None:
    async with site(codec=CODEC) as (sockets, node), TestClient(sockets, token="ann") as ann:

        @sockets.on("ask")
        async def ask(push):
            await push.update({"last": value})
            return value

        await ann.join("room")
        await sockets.publish("room", value)
        assert await ann.receive("room") == plain
        await node.publish("web:room", value)
        assert await ann.receive("room") == plain
        assert await ann.push("room", "ask") == plain
        assert (await sockets.presences("room"))["ann"][0]["last"] == plain


@async_test
async def test_worker_needs_no_codec_and_the_publisher_rejects_what_is_no_json() -> None:
    async with (
        site() as (sockets, worker),
        TestClient(sockets, token="ann") as ann,
        Node(seeds=[worker.endpoint], codec=CODEC) as node,
    ):
        await ann.join("room")
        await node.wait_for("web:room", timeout=WAIT_S)
        job = Channels(by_token, node=node)
        with pytest.raises(PayloadError, match="cannot be sent to browsers"):
            await job.publish("room", Score(b"x"))
        await job.publish("room", Score(3))
        assert await ann.receive("room") == {"total": 3}


@async_test
async def test_edit_by_another_subscriber_does_not_reach_a_page() -> None:
    async with site() as (sockets, node), TestClient(sockets, token="ann") as ann:
        audit = await node.subscribe("web:room")
        await ann.join("room")
        node.publish_nowait("web:room", {"text": "hi"})
        (await audit.get(timeout=0)).data["email"] = "ann@example.com"
        assert await ann.receive("room") == {"text": "hi"}


@async_test
async def test_repeated_object_is_refused_before_it_is_encoded(caplog) -> None:
    data = {"all": repeated()}
    async with site() as (sockets, _), TestClient(sockets, token="ann") as ann:

        @sockets.on("ask")
        async def ask(push):
            with pytest.raises(PayloadTooLargeError, match="meta is at least"):
                await push.update(data)
            return data

        await ann.join("room")
        with pytest.raises(PayloadTooLargeError, match="payload is at least"):
            await sockets.publish("room", data)
        with pytest.raises(PushError, match="internal error"):
            await ann.push("room", "ask")
    assert "the reply is at least" in caplog.text
