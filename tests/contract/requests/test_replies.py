"""A request has one answer: a reply, or a failure, which the caller gets as `RemoteError`."""

import asyncio
import pickle

import pytest

from crdtpubsub import ConfigError, PayloadError, PayloadTooLargeError, RemoteError
from tests.contract.setups import not_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, message, nodes, until

pytestmark = pytest.mark.net


class BrokenError(Exception):
    def __str__(self) -> str:
        raise ZeroDivisionError


async def ask(node, client, **options):
    """Return a running request, and the message that delivered it."""
    asking = asyncio.ensure_future(node.request(client.address, 1, timeout=WAIT_S, **options))
    return asking, await message(client)


@async_test
async def test_reply_that_cannot_be_sent_may_be_tried_again(setup):
    async with setup.scopes(2) as [here, there]:
        asking, question = await ask(here, there.client())
        with pytest.raises(PayloadError):
            question.reply(object())
        with pytest.raises(PayloadTooLargeError):
            question.reply(bytes(16 * 1024 * 1024))
        assert question.wants_reply
        assert question.reply(bytes(300_000))  # in chunks
        assert (await asking).data == bytes(300_000)


@not_on("sharded", reason="the caller does not follow those channels")
@async_test
async def test_reply_arrives_after_the_joins_made_before_it(setup):
    async with setup.scopes(2) as [here, there]:
        ann = there.client("ann")
        for n in range(10):
            asking, question = await ask(here, ann)
            await ann.join(f"made-{n}", wait=False)
            await question.reply(n)
            await asking
            assert here.count(f"made-{n}") == 1


@async_test
async def test_failure_reaches_the_caller_and_no_other_member_is_asked(setup):
    async with setup.scopes(2) as [here, there]:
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
async def test_any_text_or_exception_arrives_as_bounded_text():
    cases = [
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
    async with nodes(2) as [here, there]:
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
async def test_only_an_open_request_can_be_answered():
    async with nodes(1) as [node]:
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
        reply = await asking
        assert (reply.data, reply.wants_reply, request.wants_reply) == ("yes", False, False)
        with pytest.raises(ConfigError, match="only a request can be answered"):
            reply.reply("thanks")

        asking, request = await ask(node, ann)
        request.fail("first")
        for answer in (request.fail, request.reply):
            with pytest.raises(ConfigError, match="already answered"):
                answer("second")
        with pytest.raises(RemoteError, match="first"):
            await asking
