"""What pages get of a payload, such as a registered dataclass, and what is refused."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum

import pytest

from crdtpubsub import Codec, PayloadError, PayloadTooLargeError
from crdtpubsub.asgi import PushError, TestClient
from tests.integrations.asgi.direct import site
from tests.support.coroutines import async_test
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
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize("codec", [None, Codec.standard()], ids=["plain", "standard"])
@async_test
async def test_a_payload_is_delivered_or_refused(codec):
    deep = []
    for _ in range(2000):
        deep = [deep]
    async with site(codec=codec) as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        clients = node.stats().clients
        for payload in ({"a": b"x"}, [b"x"], {b"k": 1}, {(1, 2): 1}, {"at": NOON}, {1}, deep):
            with pytest.raises(PayloadError):
                await sockets.publish("room", payload)
        with pytest.raises(PayloadError):
            await sockets.publish("room", b"x", "e" * 256)
        for payload, arrives in (
            (bytearray(b"x"), b"x"),
            ({1: (float("nan"),)}, {"1": [None]}),
            ("text", {"data": "text"}),
        ):
            await sockets.publish("room", payload)
            assert await ann.receive("room") == arrives
        assert node.stats().clients == clients


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (Score((Team.RED, DAY, Decimal("1.50"))), {"total": ["red", "2030-01-02", "1.50"]}),
        (Move(day=DAY), {"day": "2030-01-02"}),
        ({"all": [Score(Move(day=DAY))]}, {"all": [{"total": {"day": "2030-01-02"}}]}),
    ],
)
@async_test
async def test_objects_in_events_replies_and_metadata(value, plain):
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
async def test_repeated_object_is_refused_before_it_is_encoded(caplog):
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
