"""`Node(secret=...)`: valid values, authentication and diagnostics."""

import logging
import traceback
from typing import Any

import pytest
import zmq

from crdtpubsub import ConfigError, Node, Unanswered
from tests.contract.helpers import OTHER, SECRET
from tests.support.coroutines import async_test
from tests.support.nodes import nodes, until

# ---------------------------------------------------------------- accepted values


@pytest.mark.parametrize(
    ("secret", "expected"),
    [
        ("", "at least 16"),
        ("f1fteen-letters", "at least 16"),
        ([SECRET, "f1fteen-letters"], "number 2, must have at least 16"),
        (SECRET + "\n", "whitespace"),
        (" " + SECRET, "whitespace"),
        (SECRET + "\ud800", "surrogate"),
        (SECRET.encode(), "not bytes"),
        (16, "not int"),
        ([], "1 to 8"),
        ([SECRET] * 9, "1 to 8"),
        ([SECRET, SECRET.encode()], "number 2, must be a str, not bytes"),
        ({SECRET: 1}, "not dict"),
    ],
)
def test_secret_that_cannot_be_used_is_refused_and_not_shown(secret: Any, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        Node(secret=secret)
    assert expected in str(caught.value)
    whole = "".join(traceback.format_exception(caught.value))
    for part in (SECRET, "f1fteen-letters", "tr0ub4dor", "\\ud800"):
        assert part not in whole


def test_libzmq_without_curve_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zmq, "has", lambda feature: feature != "curve")
    with pytest.raises(ConfigError, match="libzmq with CURVE"):
        Node(secret=SECRET)


def test_with_a_secret_a_node_may_listen_beyond_this_host() -> None:
    Node("tcp://192.0.2.1:7400", secret=SECRET)
    with pytest.raises(ConfigError, match="advertise"):
        Node("tcp://0.0.0.0:7400", secret=SECRET)
    with pytest.raises(ConfigError, match=r"secret=.*insecure=True"):
        Node("tcp://192.0.2.1:7400")


# ---------------------------------------------------------------- authentication


@pytest.mark.net
@async_test
async def test_nodes_with_the_secret_are_a_cluster() -> None:
    async with nodes(3, secret=SECRET) as (a, b, c):
        ann = a.client("ann")
        await ann.join("room")
        await b.wait_for("room", 1, timeout=10)
        await c.wait_for("room", 1, timeout=10)
        receipt = await c.publish("room", "hello")
        assert receipt.members == 1
        item = await ann.get(timeout=10)
        assert getattr(item, "data", None) == "hello"


@pytest.mark.net
@async_test
async def test_node_with_no_secret_at_all_is_refused_and_one_side_logs_why(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The side that reads the other's greeting first hangs up, and only that side knows why."""
    reasons = ("the other side uses a secret", "the other side uses no secret")
    async with (
        Node(secret=SECRET) as inside,
        Node(seeds=[inside.endpoint], wait_for_peers=False) as outside,
    ):
        await until(lambda: any(reason in caplog.text for reason in reasons))
        await until(lambda: outside.stats().counters["transport_handshakes_failed"] > 0)
        assert inside.peers() == outside.peers() == ()


@pytest.mark.net
@pytest.mark.parametrize(
    ("here", "there", "words"),
    [
        (SECRET, OTHER, "the secret differs or the other side uses none"),
        (SECRET, None, "the other side uses no"),
    ],
)
def test_node_without_the_secret_is_refused_and_both_log_why(
    here: str | None, there: str | None, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    @async_test
    async def scenario() -> None:
        async with Node(name="inside", secret=there) as inside:
            await inside.client("ann").join("room")
            async with Node(
                name="outside", secret=here, seeds=[inside.endpoint], wait_for_peers=False
            ) as outside:
                events = outside.events()
                await outside.client("eve").join("room")
                await until(lambda: "outside: handshake_failed" in caplog.text)
                await until(
                    lambda: any(
                        inside.stats().counters[f"transport_strangers_{how}"]
                        for how in ("refused", "broke_off")
                    )
                )
                assert [m.id for m in inside.members("room")] == ["ann"]
                assert [m.id for m in outside.members("room")] == ["eve"]
                assert inside.peers() == outside.peers() == ()
                counters = outside.stats().counters
                assert counters["transport_handshakes_failed"] >= 1
                assert counters["noted_handshake_failed"] >= 1
                endpoint = inside.endpoint
                notice = await anext(events)
                assert isinstance(notice, Unanswered)
                assert notice.endpoint == endpoint
                assert "secret" in notice.about
        line = next(m for m in caplog.messages if "outside: handshake_failed" in m)
        assert endpoint in line
        assert words in line or "the other side uses none" in line

    with caplog.at_level(logging.WARNING, "crdtpubsub"):
        scenario()
