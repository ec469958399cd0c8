"""`Presence.expires_at` ends a browser's access."""

import pickle
from dataclasses import replace
from datetime import UTC, datetime
from time import time

import pytest

from crdtpubsub import ConfigError
from crdtpubsub.asgi import Presence, PushError, TestClient, expiry
from tests.integrations.asgi.direct import Raw, site
from tests.integrations.asgi.logouts import is_served
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


class WallClock:
    def __init__(self, patch):
        self.now = time()
        patch.setattr(expiry, "time", lambda: self.now)
        patch.setattr(expiry, "CHECK_S", 0.005)


async def by_params(join):
    return Presence(join.token, expires_at=join.params.get("exp"))


@async_test
async def test_a_socket_is_closed_when_its_token_expires():
    async def authorize(join):
        return Presence(join.token, expires_at=time() + join.params["valid_s"])

    async with site(authorize=authorize) as (sockets, _), Raw(sockets, "ann") as ann:
        with pytest.raises(PushError, match="unauthorized"):
            await ann.join("room", {"valid_s": -1})
        began_at = time()
        ann.send("room", "phx_join", {"valid_s": 0.5})
        assert await ann.disconnected() == 3000
        assert time() - began_at >= 0.5


@async_test
async def test_the_earliest_time_of_the_current_topics_counts(monkeypatch):
    clock = WallClock(monkeypatch)
    async with (
        site(authorize=by_params) as (sockets, _),
        TestClient(sockets, token="ann") as ann,
        TestClient(sockets, token="bob") as bob,
    ):

        @sockets.on("rename")
        async def rename(push):
            await push.update({"name": "Anna"})
            return {"exp": push.presence.expires_at}

        await ann.join("left", {"exp": clock.now + 100})
        await ann.join("renewed", {"exp": clock.now + 100})
        await ann.join("renewed", {"exp": clock.now + 300})
        await ann.join("room")
        await ann.leave("left")
        assert await ann.push("renewed", "rename") == {"exp": clock.now + 300}
        await bob.join("room", {"exp": clock.now + 200})
        await bob.leave("room")
        clock.now += 200
        assert await bob.disconnected() == 3000
        assert await is_served(ann, sockets)
        clock.now += 100
        assert await ann.disconnected() == 3000


@async_test
async def test_expired_user_gets_no_message_while_the_timer_is_late(monkeypatch):
    async def authorize(join):
        return Presence(join.token, expires_at=time() + join.params["valid_s"])

    async with (
        site(authorize=authorize) as (sockets, _),
        TestClient(sockets, token="ann") as ann,
        TestClient(sockets, token="bob") as bob,
    ):
        await ann.join("room", {"valid_s": 100})
        await bob.join("room", {"valid_s": 300})
        with monkeypatch.context() as patch:
            patch.setattr(expiry, "time", lambda: time() + 200)
            await sockets.publish("room", {"too": "late"}, "probe")
            assert await bob.receive("room", "probe") == {"too": "late"}
        assert await is_served(ann, sockets)  # the first message that she gets


def test_expires_at_is_kept_in_unix_seconds():
    presence = Presence("ann", expires_at=datetime(2030, 1, 1, tzinfo=UTC))
    assert presence == Presence("ann", expires_at=1_893_456_000)
    assert pickle.loads(pickle.dumps(presence)) == presence
    assert replace(presence, visible=False).expires_at == 1_893_456_000


@pytest.mark.parametrize(
    ("wrong", "rule"),
    [
        (datetime(2030, 1, 1), "have a time zone"),  # noqa: DTZ001
        (1_893_456_000_000, "not in milliseconds"),
        (10**400, "finite"),
        (float("nan"), "finite"),
        ("1893456000", "Unix seconds"),
        (True, "Unix seconds"),
    ],
)
def test_invalid_expires_at_is_rejected(wrong, rule):
    with pytest.raises(ConfigError, match=f"expires_at must .*{rule}"):
        Presence("ann", expires_at=wrong)


def test_presence_from_a_pickle_of_0_4():
    old = b"\x80\x02ccrdtpubsub.asgi.types\nPresence\nq\x00)\x81q\x01]q\x02(X\x03\x00\x00\x00annq\x03}q\x04X\x04\x00\x00\x00nameq\x05X\x03\x00\x00\x00Annq\x06s\x89eb."  # noqa: E501
    assert pickle.loads(old) == Presence("ann", {"name": "Ann"}, False)
