"""The table of open requests and invitations: limits, cancellation and interrupts."""

import asyncio
import contextlib
from functools import partial

import pytest

from crdtpubsub import (
    ConfigError,
    QueueFullError,
)
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.engine.membership.allowance import Allowance
from crdtpubsub._runtime.operations.publisher import wait_until_ready
from crdtpubsub.names import DEFAULT_SCOPE
from tests.contract.helpers import ann_of, answering
from tests.robustness.interrupting import PLACES_MIN, SPARED
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.internals import open_questions, runtime_of
from tests.support.interrupts import interrupted
from tests.support.nodes import (
    WAIT_S,
    message,
    nodes,
)

pytestmark = pytest.mark.net


@async_test
async def test_invitation_beyond_the_allowance_of_its_node_is_refused(monkeypatch):
    async with nodes(2) as [here, there]:
        _ann, member = await ann_of(there, here)
        with monkeypatch.context() as patch:
            patch.setattr(Allowance, "refill", lambda *_: False)
            with pytest.raises(QueueFullError, match="accepts no more"):
                await here.join("room", member)
        await here.join("room", member)
        assert there.count("room") == 1


@async_test
async def test_cancelled_invitation_can_be_repeated():
    async with nodes(2) as [here, there]:
        _ann, member = await ann_of(there, here)
        tried = 0

        async def attempt(cancelling: object):
            nonlocal tried
            tried += 1
            await cancelling(here.join(f"room-{tried}", member, wait="all"))
            assert not open_questions(here)
            await here.join(f"room-{tried}", member)
            assert here.count(f"room-{tried}") == 1

        assert await cancelled_everywhere(attempt) >= 2
        assert len(runtime_of(here).bell) == 0


@async_test
async def test_request_cancelled_anywhere_leaves_nothing_behind():
    async with nodes(2) as [here, there]:
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        worker = asyncio.create_task(answering(ann))

        async def attempt(cancelling: object):
            outcome = await cancelling(here.request("work", 1, timeout=WAIT_S))
            if not outcome.cancelled:
                assert outcome.result.data == [1, "ann"]
            assert not open_questions(here)

        assert await cancelled_everywhere(attempt) >= 2
        assert len(runtime_of(here).bell) == 0
        worker.cancel()


async def interrupted_replies(step):
    """An interrupted reply may be sent a second later, when its owner asks for it."""
    async with nodes(2) as [here, there]:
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
async def test_interrupt_in_a_reply_leaves_one_answer():
    await interrupted_replies(13)


@pytest.mark.nightly
@async_test
async def test_interrupt_anywhere_in_a_reply_leaves_one_answer():
    await interrupted_replies(1)


@async_test
async def test_interrupt_anywhere_in_a_request_leaves_no_entry():
    async with nodes(2) as [here, there]:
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
