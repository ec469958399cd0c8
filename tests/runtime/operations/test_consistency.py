"""Tokens and `synced`, with peers that are unlinked or behind."""

import asyncio

import pytest
from hypothesis import given

from crdtpubsub import ConfigError, Message, NotSeenError, Token
from crdtpubsub._crdt.token import TOKEN_NUMBERS_MAX, Writes, numbers
from crdtpubsub._protocol.engine.membership.peers import PeerEvent
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import cluster_of, core_of, engine_of
from tests.support.nodes import WAIT_S, nodes, until
from tests.support.pairs import pair_of
from tests.support.strategies import tokens


@async_test
async def test_unreachable_peer_is_named_with_the_reason() -> None:
    async with nodes(2) as [here, there]:
        core = core_of(here)
        with core.lock:  # alive, and only others reach it
            cluster_of(core.engine).unlink(cluster_of(core.engine).peers[there.id], 0.0)
        with pytest.raises(NotSeenError, match=r"n1 \(alive, but not connected") as refused:
            await here.synced(timeout=0.0)
        assert list(refused.value.missing) == [there.id]
        skipped = await here.converged(timeout=WAIT_S)
        assert [peer.name for peer in skipped] == ["n1"]
        with core.lock:
            cluster_of(core.engine).transition(
                cluster_of(core.engine).peers[there.id], PeerEvent.REFUSED_TWICE, 0.0
            )
        await here.synced(timeout=0.0)


@async_test
async def test_publish_after_an_unknown_token_can_be_cancelled() -> None:
    async with nodes(2) as [here, there]:
        bob = there.client("bob")
        await bob.join("ears", wait="all", timeout=WAIT_S)
        await here.client("ann").join("room")
        never = Token.parse(str(here.token()).replace(here.id, "ab" * 16))
        assert not engine_of(here).seen_tokens.seen(never)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await here.publish("ears", "lost", after=never)
        with pytest.raises(NotSeenError, match="not arrived here yet"):  # it waited for ever
            async with asyncio.timeout(WAIT_S):
                await here.publish("ears", "lost", after=never, confirm=0.05)
        await here.publish("ears", "heard")
        item = await bob.get(timeout=WAIT_S)
        assert isinstance(item, Message)
        assert item.data == "heard"


@async_test
async def test_synced_retries_during_membership_churn() -> None:
    """A retry must not wait for a moment without changes, which may never come."""
    async with nodes(3) as [here, there, busy]:
        seq = engine_of(there).member_set(DEFAULT_SCOPE).next_seq
        next_join = Token(DEFAULT_SCOPE, (Writes(there.id, 1, (seq, seq + 1), (), ()),))

        async def crowd() -> None:
            client = busy.client()
            while True:
                await client.join("crowd")
                await asyncio.sleep(0.005)
                await client.leave("crowd")

        churn = asyncio.create_task(crowd())
        waiting = asyncio.create_task(here.synced(next_join, timeout=WAIT_S))
        await until(lambda: here.stats().counters.get("asked_too_early", 0) >= 2)
        await there.client().join("room")
        await waiting
        churn.cancel()


@async_test
async def test_token_and_synced_work_after_any_number_of_separate_writes() -> None:
    async with nodes(2) as [here, there]:
        clients = [here.client() for _ in range(2400)]
        for client in clients:
            await client.join("room")
        for client in clients[::2]:
            await client.leave("room")
        await there.synced(here.token(), timeout=WAIT_S)
        assert there.count("room") == 1200


@async_test
async def test_publisher_sends_the_changes_of_a_large_token_to_a_peer_that_it_skipped() -> None:
    async with pair_of("node") as pair:
        here = pair.here
        await pair.cut()
        await here.join_many([("crowd", here.client()) for _ in range(300)])
        await here.publish("room", "hi", after=here.token())
        pair.line.mend()
        await pair.read_until("hi")
        assert pair.there.count("crowd") == 300


@pytest.mark.parametrize("leaves", [300, 600, 1000])
@async_test
async def test_token_of_many_unconfirmed_leaves_fits_in_a_header(leaves) -> None:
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


@given(tokens)
def test_token_text_round_trip(token: Token) -> None:
    assert numbers(token.writes) <= TOKEN_NUMBERS_MAX
    assert Token.parse(str(token)) == token


@pytest.mark.parametrize(
    "text",
    [
        "",
        "crdtpubsub-token-1",
        "crdtpubsub-token-2||default",
        "crdtpubsub-token-1|ab,1,,,||default",
        "crdtpubsub-token-1|" + "ab" * 16 + ",0,,,||default",
        "crdtpubsub-token-1|" + "ab" * 16 + ",1,2.1,,||default",
        "crdtpubsub-token-1|" + "ab" * 16 + ",1,,,3-1.3-2||default",
        "crdtpubsub-token-1|" + "ab" * 16 + ",1,,,||",
        "crdtpubsub-token-1|"
        + "ab" * 16
        + ",1,"
        + ".".join(str(n) for n in range(1, 2 * TOKEN_NUMBERS_MAX))
        + ",,||default",
    ],
)
def test_invalid_tokens_are_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="token"):
        Token.parse(text)
