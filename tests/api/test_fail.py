"""`Message.fail` answers a request with an error, which the caller gets as `RemoteError`."""

import asyncio
import pickle
from decimal import Decimal
from typing import Any

import pytest

from crdtpubsub import Client, Codec, ConfigError, Message, Node, RemoteError
from tests.support.adapters import scopes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, message, nodes, until

pytestmark = pytest.mark.net


class BrokenError(Exception):
    def __str__(self) -> str:
        raise ZeroDivisionError


async def ask(node: Node, client: Client, **options: Any) -> tuple[asyncio.Task[Message], Message]:
    """Return a running request, and the message that delivered it."""
    asking = asyncio.create_task(node.request(client.address, 1, timeout=WAIT_S, **options))
    return asking, await message(client)


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_failure_reaches_the_caller_and_no_other_member_is_asked(kind: str) -> None:
    async with scopes(kind, 2) as (here, there):
        clients = [there.client("ann"), there.client("bob")]
        for client in clients:
            await client.join("work")
        await here.wait_for("work", 2, timeout=WAIT_S)
        asking = asyncio.ensure_future(here.request("work", 1, timeout=WAIT_S))
        await until(lambda: any(client.pending for client in clients))
        asked = max(clients, key=lambda client: client.pending)
        request = await message(asked)
        assert await request.fail("no such user") is True
        assert not request.wants_reply
        with pytest.raises(RemoteError) as raised:
            await asking
        assert str(raised.value) == f"{asked.id!r} on node 'n1' failed: 'no such user'"
        assert [client.pending for client in clients] == [0, 0]
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (type(copy), copy.text, str(copy)) == (RemoteError, "no such user", str(raised.value))


@async_test
async def test_any_text_or_exception_arrives_as_bounded_text() -> None:
    cases: list[tuple[str | BaseException, str]] = [
        ("", ""),
        ("\x1b[2J\nü", "\x1b[2J\nü"),
        ("a\udcffb", "a\\udcffb"),
        ("😀" * 1000, "😀" * 1000),
        ("x" * 100_000, "x" * 997 + "..."),
        ("\ud800" * 1000, ("\\ud800" * 1000)[:997] + "..."),
        (ValueError("no such user"), "ValueError: no such user"),
        (asyncio.CancelledError(), "CancelledError"),
        (BrokenError(), "BrokenError"),
    ]
    async with nodes(2) as (here, there):
        ann = await joined(there, "ann", "work")
        for caller in (here, there):
            for given, expected in cases:
                asking, request = await ask(caller, ann)
                request.fail(given)
                with pytest.raises(RemoteError) as raised:
                    await asking
                assert raised.value.text == expected
                assert str(raised.value).isprintable()


@async_test
async def test_no_ordinary_reply_is_a_failure() -> None:
    lookalike = {"error": "no"}
    replies = [lookalike, "no", b"no", 1]
    async with nodes(2) as (here, there):
        ann = await joined(there, "ann", "work")
        for data in replies:
            asking, request = await ask(here, ann, headers=lookalike)
            request.reply(data, headers=request.headers)
            answer = await asking
            assert (answer.data, answer.headers) == (data, lookalike)


@async_test
async def test_codec_on_one_side_changes_nothing() -> None:
    async with (
        Node("tcp://127.0.0.1:*", codec=Codec.standard()) as coded,
        Node("tcp://127.0.0.1:*", seeds=[coded.endpoint]) as plain,
    ):
        for node in (coded, plain):
            await node.met(timeout=WAIT_S)
        for caller, worker in ((coded, plain), (plain, coded)):
            asking, request = await ask(caller, worker.client())
            with pytest.raises(ConfigError, match="text must be a str or an exception, got Dec"):
                request.fail(Decimal(1))
            request.fail("no")
            with pytest.raises(RemoteError, match="failed: 'no'"):
                await asking


@async_test
async def test_only_an_open_request_can_fail() -> None:
    async with nodes(1) as (node,):
        ann = await joined(node, "ann", "work")
        await node.publish("work", 1)
        with pytest.raises(ConfigError, match="only a request can be answered"):
            (await message(ann)).fail("no")

        asking, request = await ask(node, ann)
        with pytest.raises(ConfigError, match="another process received this request"):
            pickle.loads(pickle.dumps(request)).fail("no")
        request.reply("yes")
        with pytest.raises(ConfigError, match="already answered"):
            request.fail("no")
        assert (await asking).data == "yes"

        asking, request = await ask(node, ann)
        request.fail("first")
        for answer in (request.fail, request.reply):
            with pytest.raises(ConfigError, match="already answered"):
                answer("second")
        with pytest.raises(RemoteError, match="first"):
            await asking

        with pytest.raises(TimeoutError):
            await node.request("work", 1, timeout=0.05, max_age_s=WAIT_S)
        late = await message(ann)
        await until(lambda: not late.wants_reply)
        assert not late.fail("too late")
