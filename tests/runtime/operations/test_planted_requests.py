"""Mutation tests for requests and queue groups in a real node.

Each scenario passes on the real code and must fail with its planted bug. Bugs in the engine are
covered by `tests/sim/work/test_planted_work.py`.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

import pytest

from crdtpubsub import ConfigError, Message, Outcome, UnreachableError
from crdtpubsub._api import requests
from crdtpubsub._protocol.delivery.jobs.lender import Lender
from crdtpubsub._protocol.delivery.jobs.queue import Worker
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.delivery.responses.requests import Requests as LinkRequests
from crdtpubsub._protocol.wire.messages import LoanReport, Row
from crdtpubsub._runtime.clients.request import OpenRequest, RequestMessage
from crdtpubsub._runtime.io import driver
from crdtpubsub._runtime.io.mailbox_desk import MailboxDesk
from crdtpubsub._runtime.operations.replies import Replies
from crdtpubsub._runtime.operations.requests import RequestOperations
from crdtpubsub.names import NodeId
from tests.support.coroutines import async_test
from tests.support.internals import open_questions
from tests.support.nodes import WAIT_S, message, nodes, until

pytestmark = pytest.mark.net

Plant = Callable[[pytest.MonkeyPatch], None]
Scenario = Callable[[], None]

# -------------------------------------------------------------------- the bugs


def accept_reply_from_any_node(patch: pytest.MonkeyPatch) -> None:
    plain = LinkRequests.on_reply

    def on_reply(self: LinkRequests, sender: NodeId, row: Row) -> bool:
        owners = {number: owner for owner, number in self._questions.open}
        return plain(self, owners.get(row[3], sender), row)

    patch.setattr(LinkRequests, "on_reply", on_reply)


def skip_wake_up_on_peer_down(patch: pytest.MonkeyPatch) -> None:
    plain = driver.NodeDriver.wake

    def wake(self: driver.NodeDriver, pending: PendingRequest) -> None:
        if not pending.gone:
            plain(self, pending)

    patch.setattr(driver.NodeDriver, "wake", wake)


def treat_departure_as_refusal(patch: pytest.MonkeyPatch) -> None:
    """Bug: a departure counts as a refusal, so the next member handles the request again."""
    plain = requests.Requester.reply_of

    def reply_of(self: requests.Requester, asked: PendingRequest, timeout: float) -> Message | None:
        if not asked.gone:
            return plain(self, asked, timeout)
        asked.outcome = Outcome.REFUSED_NOBODY
        return None

    patch.setattr(requests.Requester, "reply_of", reply_of)


def leak_pending_requests(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RequestOperations, "forget", lambda *_: None)


def allow_a_second_reply(patch: pytest.MonkeyPatch) -> None:
    plain = Replies._reply

    def reply(self: Replies, request: OpenRequest, *args: object) -> bool | None:
        request.replied = False
        return plain(self, request, *args)

    patch.setattr(Replies, "_reply", reply)


def retry_refusing_members(patch: pytest.MonkeyPatch) -> None:
    plain = RequestOperations.ask

    def ask(self: RequestOperations, *args: object) -> int | None:
        pending, outgoing, _, timeout_s = args
        return plain(self, pending, outgoing, (), timeout_s)

    patch.setattr(RequestOperations, "ask", ask)


def overfill_a_workers_queue(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MailboxDesk, "_fits", lambda *_: True)


def try_only_the_first_worker(patch: pytest.MonkeyPatch) -> None:
    def on_refused(self: Lender, worker: Worker, report: LoanReport) -> None:
        assert report.refused is not None
        job = worker.loans[report.refused]
        worker.forget_loan(job)
        self._table.withdraw(job, Outcome.REFUSED_FULL)

    patch.setattr(Lender, "_on_refused", on_refused)


# -------------------------------------------------------------------- the scenarios


@async_test
async def only_the_recipient_can_reply() -> None:
    async with nodes(3) as (here, there, liar):
        ann, bob = there.client("ann"), liar.client("bob")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=WAIT_S))
        question = await message(ann)
        lying = asyncio.create_task(here.request(bob.address, 1, timeout=WAIT_S))
        theirs = await message(bob)
        assert isinstance(theirs, RequestMessage)
        assert isinstance(question, RequestMessage)
        theirs.request.id = question.request.id
        theirs.reply("a lie")
        await until(lambda: asking.done() or here.stats().counters.get("replies_late"))
        question.reply("the truth")
        assert (await asking).data == "the truth"
        lying.cancel()


@async_test
async def request_fails_when_its_peer_leaves() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=600))
        _unanswered = await message(ann)
        await there.close()
        await until(lambda: not any(peer.state == "alive" for peer in here.peers()))
        try:
            async with asyncio.timeout(PATIENCE_S):
                with contextlib.suppress(UnreachableError):
                    await asking
        except TimeoutError:
            raise AssertionError("the caller was not woken") from None


@async_test
async def delivered_request_is_not_retried() -> None:
    async with nodes(3) as (here, *others):
        clients = [node.client(node.name) for node in others]
        for client in clients:
            await client.join("work")
        await here.wait_for("work", 2, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=WAIT_S))
        await until(lambda: any(client.pending for client in clients))
        first, second = sorted(clients, key=lambda client: -client.pending)
        _unanswered = await message(first)
        await first.node.close()
        await until(lambda: asking.done() or second.pending)
        asking.cancel()
        (outcome,) = await asyncio.gather(asking, return_exceptions=True)
        assert not second.pending, "a request was handled twice"
        assert isinstance(outcome, UnreachableError)
        assert "may have been carried out" in str(outcome)


@async_test
async def ended_request_leaves_no_entry() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        with pytest.raises(TimeoutError):
            await here.request("work", 1, timeout=0.3)
        assert not open_questions(here), "an entry is left of what timed out"
        asking = asyncio.create_task(here.request("work", 2, timeout=WAIT_S))
        await until(lambda: open_questions(here))
        asking.cancel()
        await asyncio.wait([asking])
        assert not open_questions(here), "an entry is left of what was cancelled"
        question = await message(ann)
        while question.data != 2:  # the first request may have expired before it was sent
            question = await message(ann)
        question.reply("late")
        await there.flush(timeout=WAIT_S)
        assert not open_questions(here)


@async_test
async def request_has_one_reply() -> None:
    async with nodes(1) as (node,):
        ann = node.client("ann")
        await ann.join("work")
        asking = asyncio.create_task(node.request("work", 1, timeout=WAIT_S))
        question = await message(ann)
        question.reply("first")
        with pytest.raises(ConfigError):
            question.reply("second")
        assert (await asking).data == "first"


@async_test
async def each_member_is_tried_once() -> None:
    async with nodes(1) as (node,):
        full = [node.client(f"full-{n}", max_pending=1) for n in range(3)]
        for client in full:
            await client.join("work")
        node.publish_nowait("work", "fills them")
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises(
                UnreachableError, match=r"no member accepted the request: .*;.*;.*full queue$"
            ):
                await node.request("work", 1, timeout=PATIENCE_S / 2)
        assert node.stats().counters["requests"] == 3


@async_test
async def job_reaches_one_worker_with_room() -> None:
    async with nodes(2) as (here, there):
        workers = [there.client(f"w{n}", max_pending=room) for n, room in enumerate((4, 20))]
        for client in workers:
            await client.join("jobs", queue="workers")
        await here.wait_for("jobs", 2, timeout=WAIT_S)
        for n in range(16):
            receipt = await here.publish("jobs", n, confirm=WAIT_S)
            assert receipt.members == 1, "one had room"
        assert [client.pending for client in workers] == [4, 12], "a queue is beyond its limit"


PATIENCE_S: float = WAIT_S

PLANTS: Final[tuple[tuple[Plant, Scenario, str], ...]] = (
    (accept_reply_from_any_node, only_the_recipient_can_reply, "a lie"),
    (skip_wake_up_on_peer_down, request_fails_when_its_peer_leaves, "was not woken"),
    (
        treat_departure_as_refusal,
        delivered_request_is_not_retried,
        "handled twice",
    ),
    (leak_pending_requests, ended_request_leaves_no_entry, "an entry is left"),
    (allow_a_second_reply, request_has_one_reply, "DID NOT RAISE"),
    (retry_refusing_members, each_member_is_tried_once, "no answer within"),
    (
        overfill_a_workers_queue,
        job_reaches_one_worker_with_room,
        "beyond its limit",
    ),
    (
        try_only_the_first_worker,
        job_reaches_one_worker_with_room,
        "one had room",
    ),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "holds", "complaint"), PLANTS, ids=[plant.__name__ for plant, *_ in PLANTS]
)
def test_planted_bug_is_noticed(
    plant: Plant, holds: Scenario, complaint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    holds()
    plant(monkeypatch)
    monkeypatch.setitem(globals(), "PATIENCE_S", 1.0)
    with pytest.raises((AssertionError, TimeoutError, pytest.fail.Exception), match=complaint):
        holds()
