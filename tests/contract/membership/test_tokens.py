"""The receivers of `publish(after=token)` apply the token's changes before they get the message."""

import asyncio

import pytest
from hypothesis import given

from crdtpubsub import ConfigError, NotSeenError, Outcome, Token
from tests.contract.membership.helpers import follow
from tests.contract.setups import also_on, only_on
from tests.contract.watching import ids
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes
from tests.support.strategies import tokens

pytestmark = pytest.mark.net


async def members_at_next_message(reader, scope, channel):
    await message(reader)
    return ids(scope.members(channel))


@async_test
async def test_token_as_text_can_be_awaited_on_another_node(setup):
    async with setup.scopes(3) as [here, there, third]:
        await follow("room", here, there, third)
        for node in (here, there):
            await node.client("bob").join("room", wait="all", timeout=WAIT_S)
        assert await here.del_channel("room") == 2
        text = str(here.token())
        await there.synced(Token.parse(text), timeout=WAIT_S)
        assert [node.count("room") for node in (here, there, third)] == [0, 0, 0]
        stranger = Token.parse(text.replace(here.node.id, "ab" * 16))
        with pytest.raises(NotSeenError, match="the changes have not arrived") as refused:
            await there.synced(stranger, timeout=0.05)
        assert refused.value.missing[there.node.id][0] == "n1"
        assert isinstance(refused.value, TimeoutError)


@async_test
async def test_publish_after_a_token_of_a_third_node_brings_its_changes(setup):
    async with setup.scopes(3) as [writer, publisher, there]:
        reader, ann = await joined(there, "reader", "news"), writer.client("ann")
        await follow("room", there)
        for confirm in (None, WAIT_S) * 5:
            await ann.join("room", wait=False)
            await publisher.publish("news", "joined", after=writer.token(), confirm=confirm)
            assert await members_at_next_message(reader, there, "room") == ["ann"]
            await ann.leave("room")
            await publisher.publish("news", "left", after=writer.token(), confirm=confirm)
            assert await members_at_next_message(reader, there, "room") == []
        for _ in range(400):
            await writer.client().join("room", wait=False)
        await publisher.publish("news", "a crowd", after=writer.token())
        assert len(await members_at_next_message(reader, there, "room")) == 400


@also_on("sharded")
@async_test
async def test_publish_after_a_token_reaches_its_new_member_or_queue_group(setup):
    async with setup.scopes(2) as [here, there]:
        for number in range(5):
            async with there.client() as ann:
                await ann.join("room", wait=False)
                assert (await here.publish("room", number, after=there.token())).members == 1
                assert (await message(ann)).data == number
            await there.client().join(f"jobs{number}", queue="workers", wait=False)
            receipt = await here.publish(f"jobs{number}", 1, after=there.token(), confirm=WAIT_S)
            assert dict(receipt.groups) == {"workers": Outcome.DELIVERED}


@async_test
async def test_publish_after_an_unknown_token_can_be_cancelled():
    async with nodes(2) as [here, there]:
        bob = there.client("bob")
        await bob.join("ears", wait="all", timeout=WAIT_S)
        await here.client("ann").join("room")
        never = Token.parse(str(here.token()).replace(here.id, "ab" * 16))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await here.publish("ears", "lost", after=never)
        with pytest.raises(NotSeenError, match="not arrived here yet"):
            async with asyncio.timeout(WAIT_S):
                await here.publish("ears", "lost", after=never, confirm=0.05)
        await here.publish("ears", "heard")
        assert (await message(bob)).data == "heard"


@pytest.mark.parametrize("leaves", [300, 1000])
@async_test
async def test_token_of_many_unconfirmed_leaves_fits_in_a_header(leaves):
    async with nodes(2) as [here, there]:
        members = [("room", here.client()) for _ in range(2 * leaves)]
        await here.join_many(members)
        async with stalled(there):
            for _, client in members[::2]:
                await client.leave("room")
            text = str(here.token())
        await here.publish("news", 1, headers={"token": text})
        await there.synced(Token.parse(text), timeout=WAIT_S)
        assert there.count("room") == leaves


@pytest.mark.slow
@only_on("sharded", reason="elsewhere the message carries the changes of its token")
@async_test
async def test_publisher_holds_its_message_for_a_silent_reader_instead_of_waiting(setup):
    async with setup.scopes(2, config=PATIENT) as [here, there]:
        reader = await joined(there, "ann", "news")
        await follow("users", there)
        async with stalled(there.node), asyncio.timeout(WAIT_S):
            await here.client("bob").join("users", wait=False)
            await here.publish("news", "changed", after=here.token())
        assert await members_at_next_message(reader, there, "users") == ["bob"]


@pytest.mark.slow
@given(tokens)
def test_token_text_round_trip(token):
    assert Token.parse(str(token)) == token


@pytest.mark.parametrize(
    "text",
    [
        "",
        "crdtpubsub-token-1",
        "crdtpubsub-token-2||default",
        "crdtpubsub-token-1|ab,1,,,||default",
        "crdtpubsub-token-1|NODE,0,,,||default",
        "crdtpubsub-token-1|NODE,1,2.1,,||default",
        "crdtpubsub-token-1|NODE,1,,,3-1.3-2||default",
        "crdtpubsub-token-1|NODE,1,,,||",
        "crdtpubsub-token-1|NODE,1,TOO_MANY,,||default",
    ],
)
def test_invalid_token_is_rejected(text):
    too_many = ".".join(map(str, range(1, 4097)))
    with pytest.raises(ConfigError, match="token"):
        Token.parse(text.replace("NODE", "ab" * 16).replace("TOO_MANY", too_many))
