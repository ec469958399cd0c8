"""Warnings of loss are rate-limited, and their numbers add up."""

import asyncio
import os
import re

import pytest

from crdtpubsub import Lost
from crdtpubsub._runtime.reports import throttle
from crdtpubsub._runtime.reports.losses import BY_RECEIVER, LOSSES, SETTLE_S, Losses
from crdtpubsub._runtime.reports.notices import TALLIED
from crdtpubsub._runtime.reports.throttle import REPEAT_S
from tests.runtime.helpers import Subjects
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, nodes, until


def due_counts(due):
    return counts([text for _, text in due])


def counts(warnings):
    return [
        int(re.search(r"(\d+) (?:message|direct|job|oldest)", warning)[1]) for warning in warnings
    ]


@pytest.mark.parametrize("kind", LOSSES)
def test_steady_loss_is_one_line_a_minute(kind, monkeypatch):
    assert kind in TALLIED or kind in (
        "lost_jobs",
        *BY_RECEIVER,
    )  # `Lost` has these under other kinds
    losses, warnings, now = Losses(Subjects()), [], 0
    monkeypatch.setattr(throttle, "monotonic", lambda: now)
    for now in range(int(2.5 * REPEAT_S)):
        losses.add(kind, "ann", 1)
        warnings += losses.due(now)
    assert due_counts(warnings) == [2, 60, 60]
    assert due_counts(losses.due(now, final=True)) == [28]
    assert not losses


@pytest.mark.parametrize("kind", sorted(LOSSES.keys() - {"slow_consumer"}))
def test_goodbye_that_arrives_after_the_loss_cancels_the_senders_warning(kind):
    losses = Losses(subjects := Subjects())
    losses.add(kind, "peer", 1)
    assert losses.due(0) == []
    subjects.left = True
    assert due_counts(losses.due(SETTLE_S)) == [1] * (kind in ("gap", "lost_jobs", *BY_RECEIVER))
    assert not losses


@pytest.mark.net
@async_test
async def test_lost_direct_messages_are_logged_once_and_other_messages_separately(caplog):
    async with nodes(2, config=PATIENT) as (boss, worker):
        await worker.client().join("direct")
        await worker.client().join("jobs", queue="workers")
        await worker.client().join("news", wait="all")
        events = boss.events()
        with io_thread_busy(worker):
            for channel in ["direct"] * 10 + ["news"] * 3 + ["jobs"] * 5:
                await boss.publish(channel, 1, key="k" if channel == "direct" else None)
            with core_of(boss).lock:
                core_of(boss).sender.give_up(worker.id)
            lost = 0
            while lost < 13:
                notice = await asyncio.wait_for(anext(events), WAIT_S)
                lost += notice.publications if isinstance(notice, Lost) else 0
            await until(lambda: len(caplog.messages) >= 2)
    warnings = [text for text in caplog.messages if f"(pid {os.getpid()})" in text]
    assert counts([text for text in warnings if "direct message(s)" in text]) == [10]
    assert sum(counts(warnings)) == lost == 13
