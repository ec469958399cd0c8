"""The counters and the debug log explain why a page got no message."""

import logging

import pytest

from crdtpubsub import ClosedError, Node
from crdtpubsub._api.for_integrations import CLOSE_CODES, GAP_CAUSES
from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub.asgi import Channels, Presence, PushError, TestClient
from tests.integrations.asgi.direct import Raw, by_token, site
from tests.integrations.gaps import signal_gap
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@pytest.fixture(autouse=True)
def debug(caplog):
    caplog.set_level(logging.DEBUG, "crdtpubsub")


def counted(node, prefix=""):
    """Return the counters of browsers with this prefix that are not 0."""
    counters, prefix = node.stats().counters, f"browser_{prefix}"
    return {x.removeprefix(prefix): n for x, n in counters.items() if n and x.startswith(prefix)}


async def authorize(join):
    match join.topic:
        case "private":
            return None
        case "expired":
            return Presence("ann", expires_at=1)
        case "banned":
            raise PushError("no entry")
        case "broken":
            raise RuntimeError
    return Presence("ann")


@async_test
async def test_gauges_follow_sockets_and_topics(caplog):
    async with site() as (sockets, node):
        async with TestClient(sockets, token="ann") as ann, TestClient(sockets, token="bob"):
            for topic in ("a", "b", "b", "c"):
                await ann.join(topic)
            await ann.leave("c")
            assert counted(node) == {"sockets": 2, "topics": 2, "joins_ok": 4}
        assert counted(node) == {"joins_ok": 4, "closes_browser": 2}
    assert "user 'ann' has joined 'a'" in caplog.text
    assert "user 'ann' is no longer in 'a': the socket closes" in caplog.text


@pytest.mark.parametrize(
    ("topic", "result", "logged"),
    [
        ("private", "unauthorized", "refused to join 'private': 'unauthorized'"),
        ("private", "unauthorized", "authorize has returned None for 'private'"),
        ("expired", "unauthorized", "the expires_at of user 'ann' has passed"),
        ("banned", "refused", "refused to join 'banned': 'no entry'"),
        ("broken", "error", "refused to join 'broken': 'internal error'"),
        ("a\nb", "invalid", "refused to join 'a\\nb': 'invalid topic'"),
    ],
)
@async_test
async def test_refused_join_is_counted_and_logged(topic, result, logged, caplog):
    async with site(authorize=authorize) as (sockets, node), TestClient(sockets) as page:
        with pytest.raises(PushError):
            await page.join(topic)
        assert counted(node) == {"sockets": 1, f"joins_{result}": 1}
    assert logged in caplog.text


@pytest.mark.parametrize("code", [1001, 1007, 1009, 3000])
@async_test
async def test_close_is_counted_and_logged_with_its_code(code, caplog):
    options = {"idle_s": 0.05} if code == 1001 else {"frame_bytes_max": 1024}
    async with site(**options) as (sockets, node):
        async with Raw(sockets, "ann") as ann:
            if code == 3000:
                await ann.join("a")
                await sockets.disconnect("ann")
            elif code != 1001:
                ann.send_text("x" * (5 if code == 1007 else 2000))
            assert await ann.disconnected() == code
        assert counted(node, "closes_") == {str(code): 1}
        assert counted(node).keys().isdisjoint({"sockets", "topics"})
    assert f"is closed ({code}): {CLOSE_CODES[str(code)]}" in caplog.text


@async_test
async def test_frame_above_the_limit_of_the_web_server_counts_as_too_big():
    async with site() as (sockets, node), Raw(sockets, "ann") as ann:
        ann.unread.put_nowait({"type": "websocket.disconnect", "code": 1009})  # as uvicorn does
        await until(lambda: counted(node, "closes_"))
        assert counted(node, "closes_") == {"1009": 1}


@pytest.mark.parametrize("function", ["authorize", "handler"])
@async_test
async def test_wrong_result_is_logged_without_its_data(function, caplog):
    async def rows(_):
        return ["s3cret"]

    options = {"authorize": rows} if function == "authorize" else {}
    async with site(**options) as (sockets, _), TestClient(sockets, token="ann") as ann:
        sockets.on("work")(rows)
        if function == "handler":
            await ann.join("a")
        with pytest.raises(PushError, match="internal error"):
            await (ann.push("a", "work") if function == "handler" else ann.join("a"))
    logged = [str(record.exc_info[1]) for record in caplog.records if record.exc_info]
    assert [text.rpartition(", ")[2] for text in logged] == ["got a list"]


@async_test
async def test_events_are_counted_and_no_payload_or_credential_is_logged(caplog):
    async with (
        site(authorize=authorize) as (sockets, node),
        TestClient(sockets, token="s3cret", params={"key": "s3cret"}) as page,
    ):

        @sockets.on("work")
        async def work(push):
            raise (PushError("no") if push.payload["is_polite"] else RuntimeError)

        await page.join("room", {"password": "s3cret"})
        await page.push("room", "message", {"text": "s3cret"})
        for event, is_polite in (("work", True), ("work", False), ("un\x1bknown", True)):
            with pytest.raises(PushError):
                await page.push("room", event, {"is_polite": is_polite, "text": "s3cret"})
        with pytest.raises(PushError):
            await page.join("private", {"password": "s3cret"})
        assert counted(node, "events_") == {"received": 4, "rejected": 2, "failed": 1}
    assert "event 'un\\x1bknown' in 'room' got the error 'unknown event'" in caplog.text
    assert "s3cret" not in caplog.text


@async_test
async def test_messages_are_counted_where_they_are_sent_or_not(caplog):
    async with nodes(2) as (web, job):
        sockets, script = Channels(by_token, node=web), Channels(by_token, node=job)
        async with TestClient(sockets, token="ann") as one, TestClient(sockets, token="ann") as two:
            for page in (one, two):
                await page.join("user:ann")
            await script.publish("user:Ann", {})
            await job.publish("web:user:ann", {"not JSON": b"\xff"})
            await script.publish("user:ann", {"n": 1})
            assert await one.receive("user:ann") == {"n": 1}
        assert counted(job) == {"messages_not_sent_no_page": 1}
        assert counted(web, "messages_") == {"sent": 2, "not_sent_invalid": 1}
    assert "n1: no page is in 'user:Ann'; the event is not sent" in caplog.text


@pytest.mark.parametrize("cause", GapCause)
@async_test
async def test_warning_about_rejoins_names_the_cause(cause, caplog):
    async with site() as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("a")
        await ann.join("b")
        signal_gap(node, cause)
        await until(lambda: counted(node, "rejoins_") == {cause: 2})
    (warning,) = [x.message for x in caplog.records if x.levelno == logging.WARNING]
    assert warning == f"n0: browsers must rejoin: {GAP_CAUSES[cause]}"


@async_test
async def test_node_logs_a_removal(caplog):
    async with nodes(2) as (here, there):
        await here.client("ann").join("room", wait="all", timeout=WAIT_S)
        await there.del_channel("room")
        line = "n0: client 'ann' is no longer in channel 'room': a call has removed it"
        await until(lambda: line in caplog.messages)


@async_test
async def test_socket_that_outlives_the_shared_node_counts_on_the_next_one():
    async with TestClient(Channels(by_token), token="ann") as ann:
        await ann.join("a")
        await (await Node.shared()).close()
        with pytest.raises(ClosedError):
            await ann.receive("a")
        await ann.join("a")
        node = await Node.shared()
        assert counted(node) == {"sockets": 1, "topics": 1, "joins_ok": 1}
    assert counted(node) == {"joins_ok": 1, "closes_browser": 1}
    await node.close()
