"""The table of open requests and invitations: limits, cancellation and interrupts."""

import asyncio
import contextlib
from functools import partial
from time import monotonic

import pytest

from crdtpubsub import (
    ConfigError,
    Message,
    Node,
    NodeId,
    NoMembersError,
    QueueFullError,
    Replied,
    UnreachableError,
)
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.engine.messaging.queue_groups import Grade
from crdtpubsub._runtime.clients.request import RequestMessage
from crdtpubsub._runtime.operations.publisher import wait_until_ready
from crdtpubsub.names import DEFAULT_SCOPE
from tests.contract.helpers import ann_of, answering
from tests.robustness.interrupting import PLACES_MIN, SPARED
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of, engine_of, open_questions, runtime_of
from tests.support.interrupts import interrupted
from tests.support.nodes import PATIENT, WAIT_S, at_once, joined, message, nodes, until
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net


@async_test
async def test_owner_with_its_maximum_of_members_refuses_invitations() -> None:
    async with nodes(2) as (here, there):
        _ann, member = await ann_of(there, here)
        object.__setattr__(runtime_of(there).config, "owner_members_max", 1)
        with pytest.raises(
            QueueFullError, match="accepts no more members now; nothing was changed"
        ):
            await here.join("room", member)
        assert there.stats().counters["invites_full"] == 1
        object.__setattr__(runtime_of(there).config, "owner_members_max", 2)
        await here.join("room", member)


@async_test
async def test_too_many_invitations_are_refused() -> None:
    async with nodes(2) as (here, there):
        _ann, member = await ann_of(there, here)
        allowance = engine_of(there).peers()[0].allowance
        allowance._refilled_at = monotonic()  # it may never have been asked before
        allowance._left = -1e9
        with pytest.raises(QueueFullError, match="accepts no more"):
            await here.join("room", member)
        allowance._left = 1e5
        await here.join("room", member)
        assert there.count("room") == 1


@async_test
async def test_cancelled_invitation_can_be_repeated() -> None:
    async with nodes(2) as (here, there):
        _ann, member = await ann_of(there, here)
        tried = 0

        async def attempt(cancelling: object) -> None:
            nonlocal tried
            tried += 1
            await cancelling(here.join(f"room-{tried}", member, wait="all"))  # type: ignore[operator]
            assert not open_questions(here)
            await here.join(f"room-{tried}", member)
            assert here.count(f"room-{tried}") == 1

        assert await cancelled_everywhere(attempt) >= 2
        assert len(runtime_of(here).bell) == 0


def wanted(question: Message) -> bool:
    return question.wants_reply


@async_test
async def test_request_gets_the_reply_of_a_remote_member() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(
            here.request("work", {"n": 1}, timeout=WAIT_S, headers={"a": "b"})
        )
        question = await message(ann)
        assert (question.data, dict(question.headers)) == ({"n": 1}, {"a": "b"})
        assert (question.channel, question.sender) == ("work", here.id)
        assert wanted(question)
        replied = question.reply(2, headers={"c": "d"})
        assert isinstance(replied, Replied)
        assert await replied is True
        assert not wanted(question)
        answer = await asking
        assert (answer.data, dict(answer.headers), answer.sender) == (2, {"c": "d"}, there.id)
        assert answer.channel == "work"
        assert not answer.wants_reply
        with pytest.raises(ConfigError, match="already answered"):
            question.reply(3)
        with pytest.raises(ConfigError, match="only a request can be answered"):
            answer.reply(3)
        assert not open_questions(here)
        await there.flush(timeout=WAIT_S)


def grade(node: Node, grades: dict[NodeId, Grade]) -> None:
    """Override the grades of these peers for the test."""
    turns = engine_of(node).router(DEFAULT_SCOPE).round_robin
    turns.grade = lambda owner: grades.get(owner, Grade.GOOD)


@async_test
async def test_suspect_member_is_the_last_choice() -> None:
    async with nodes(3) as (here, there, far):
        workers = []
        for node in (there, far):
            client = node.client(node.name)
            await client.join("work")
            workers.append(asyncio.create_task(answering(client)))
        await here.wait_for("work", 2, timeout=WAIT_S)
        grade(here, {there.id: Grade.DOUBTFUL})
        for n in range(6):
            assert (await here.request("work", n, timeout=WAIT_S)).data == [n, "n2"]
        grade(here, {there.id: Grade.DOUBTFUL, far.id: Grade.UNLINKED})
        assert (await here.request("work", 1, timeout=WAIT_S)).data == [1, "n1"]
        for worker in workers:
            worker.cancel()


@async_test
async def test_request_fails_if_a_broken_connection_does_not_recover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("crdtpubsub._protocol.delivery.responses.requests.RECONNECT_S", 0.3)
    async with pair_of("node") as pair:
        await pair.cut()
        with pytest.raises(UnreachableError, match=r"no link|no connection"):
            await pair.here.request("room", 1, timeout=600)
        with pytest.raises(UnreachableError, match="no connection to the node of the only member"):
            at_once(pair.here.request("room", 2, timeout=600))
        with pytest.raises(UnreachableError, match="the member of 'room' that owns this key"):
            at_once(pair.here.request("room", 2, key="ann", timeout=600))
        pair.line.mend()
        await pair.here.publish("room", 3)
        assert await pair.read_until(3) == [3]


@async_test
async def test_member_whose_node_has_a_full_send_buffer_is_skipped() -> None:
    async def flood(client):
        while True:
            await here.send(client.address, data)

    async def fill_buffer(client):
        floods.append(asyncio.create_task(flood(client)))
        await until(lambda: client.address.node in core_of(here).sender.lines)

    floods = []
    data = bytes(1 << 20)
    async with nodes(3, config=PATIENT) as (here, there, far):
        ann = await joined(there, "ann", "work")
        bob = await joined(far, "bob", "work")
        await here.wait_for("work", 2, timeout=WAIT_S)
        async with stalled(there):
            await fill_buffer(ann)
            for number in range(3):
                asking = asyncio.create_task(here.request("work", data, timeout=WAIT_S))
                (await message(bob)).reply(number)
                assert (await asking).data == number
            async with stalled(far):
                await fill_buffer(bob)
                with pytest.raises(TimeoutError):
                    await here.request("work", data, timeout=0.1)
                for task in floods:
                    task.cancel()
        assert not open_questions(here)


@async_test
async def test_request_without_a_member_fails_at_once() -> None:
    async with nodes(2) as (here, there):
        with pytest.raises(NoMembersError, match="'work' has no member"):
            at_once(here.request("work", 1, timeout=600))
        await there.add_channel("work")
        await here.converged(timeout=WAIT_S)
        with pytest.raises(NoMembersError):
            at_once(here.request("work", 1, timeout=600))
        stranger = there.client("c").address
        gone = type(stranger)(NodeId("ab" * 16), "c")
        with pytest.raises(UnreachableError, match="no link"):
            at_once(here.request(gone, 1, timeout=600))
        with pytest.raises(UnreachableError, match="no such member"):
            await here.request(type(stranger)(there.id, "nobody"), 1, timeout=600)
        with pytest.raises(UnreachableError, match="no such member"):
            at_once(here.request(type(stranger)(here.id, "nobody"), 1, timeout=600))
        assert not open_questions(here)


@async_test
async def test_request_timeout_names_the_member_and_drops_a_late_reply() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 0, timeout=WAIT_S))
        (await message(ann)).reply("the link is warm")
        await asking
        while not ann.pending:  # on a busy machine, a request may expire before it is sent
            with pytest.raises(TimeoutError, match=r"within 0\.3 s from 'ann' on node 'n1'"):
                await here.request("work", 1, timeout=0.3, max_age_s=WAIT_S)
            await here.converged(timeout=WAIT_S)
        question = await message(ann)
        await until(lambda: not question.wants_reply)
        assert await question.reply(2) is False
        assert there.stats().counters["replies_for_nobody"] == 1
        await until(lambda: here.stats().counters.get("replies_late") == 1)  # only a notice

        asking = asyncio.create_task(here.request("work", 1, timeout=WAIT_S))
        question = await message(ann)
        asking.cancel()
        await asyncio.wait([asking])
        assert question.reply(2)  # this node has not been notified
        await until(lambda: here.stats().counters.get("replies_late") == 2)
        assert not open_questions(here)


@async_test
async def test_open_requests_are_limited_by_the_queue_of_their_recipient() -> None:
    async with nodes(1) as (node,):
        ann = node.client("ann", max_pending=2)
        await ann.join("work")
        asking = [asyncio.create_task(node.request("work", n, timeout=WAIT_S)) for n in range(2)]
        await until(lambda: ann.pending == 2)
        with pytest.raises(UnreachableError, match="full queue"):
            await node.request("work", 2, timeout=WAIT_S)
        for _ in asking:
            (await message(ann)).reply("done")
        assert [answer.data for answer in await asyncio.gather(*asking)] == ["done", "done"]
        with pytest.raises(TimeoutError):
            await node.request("work", 2, timeout=0.01)


@async_test
async def test_reply_of_another_node_is_ignored() -> None:
    """A peer may guess the number of a request that it did not get."""
    async with nodes(3) as (here, there, liar):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        bob = liar.client("bob")
        asking = asyncio.create_task(here.request("work", 1, timeout=WAIT_S))
        question = await message(ann)
        lying = asyncio.create_task(here.request(bob.address, 1, timeout=WAIT_S))
        theirs = await message(bob)
        assert isinstance(theirs, RequestMessage)
        assert isinstance(question, RequestMessage)
        mine, theirs.request.id = theirs.request.id, question.request.id
        theirs.reply("a lie")
        await until(lambda: here.stats().counters.get("replies_late") == 1)
        question.reply("the truth")
        assert (await asking).data == "the truth"
        theirs.request.id, theirs.request.replied = mine, False
        theirs.reply("well")
        assert (await lying).data == "well"


@async_test
async def test_request_cancelled_anywhere_leaves_nothing_behind() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        worker = asyncio.create_task(answering(ann))

        async def attempt(cancelling: object) -> None:
            outcome = await cancelling(here.request("work", 1, timeout=WAIT_S))  # type: ignore[operator]
            if not outcome.cancelled:
                assert outcome.result.data == [1, "ann"]
            assert not open_questions(here)

        assert await cancelled_everywhere(attempt) >= 2
        assert len(runtime_of(here).bell) == 0
        worker.cancel()


async def interrupted_replies(step: int) -> None:
    """An interrupted reply may be sent a second later, when its owner asks for it."""
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        place, broken = 0, True
        while broken:
            asking = asyncio.create_task(here.request("work", place, timeout=WAIT_S))
            question = await message(ann)
            broken = interrupted(place, partial(question.reply, "done"), spared=SPARED)
            with contextlib.suppress(ConfigError):  # it was answered
                question.reply("done")
            assert (await asking).data == "done"
            place += step
        assert place > PLACES_MIN
        await there.flush(timeout=WAIT_S)


@async_test
async def test_interrupt_in_a_reply_leaves_one_answer() -> None:
    await interrupted_replies(13)


@pytest.mark.nightly
@async_test
async def test_interrupt_anywhere_in_a_reply_leaves_one_answer() -> None:
    await interrupted_replies(1)


@async_test
async def test_interrupt_anywhere_in_a_request_leaves_no_entry() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        worker = asyncio.create_task(answering(ann))
        table = runtime_of(here).requests
        to = Outgoing(DEFAULT_SCOPE, "work", b"\x01", owner=there.id, client="ann")
        place, broken = 0, True
        while broken:
            asked = PendingRequest()
            ask = partial(table.ask, asked, to, (), WAIT_S)
            broken = interrupted(place, ask, spared=SPARED)
            if not broken:
                await wait_until_ready(asked)
                assert asked.reply is not None
            table.forget(asked)
            assert not open_questions(here)
            assert (await here.request("work", place, timeout=WAIT_S)).data == [place, "ann"]
            place += 1
        assert place > PLACES_MIN
        worker.cancel()
