"""The requests that a stream causes."""

from __future__ import annotations

import pytest

from crdtpubsub.streams import service
from crdtpubsub.streams.copies import Copies, Offer
from crdtpubsub.streams.pacing import Pacing
from tests.streams.helpers import WAIT_S, cluster, held, outcome, until, write
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


def record_calls(monkeypatch, kind, name):
    """Return a list that gets the first argument of each call of a method."""
    calls = []
    method = getattr(kind, name)

    def recording(self, first, *others):
        calls.append(first)
        return method(self, first, *others)

    monkeypatch.setattr(kind, name, recording)
    return calls


@pytest.mark.parametrize(("entry", "first_count"), [("short", 3), ("long" * 5000, 0)], ids=[1, 2])
@async_test
async def test_first_offer_has_the_entries_only_of_a_short_stream(monkeypatch, entry, first_count):
    monkeypatch.setattr(service, "ROUND_S", WAIT_S)
    monkeypatch.setattr(service, "SWEEP_S", WAIT_S)
    async with cluster(2) as (here, there):
        offers = record_calls(monkeypatch, Copies, "accept")
        async with here.writer("answer") as writer:
            for _ in range(3):
                await writer.append(entry)
        assert len(Offer(*offers[0]).payloads) == first_count
        assert held(there) == {"answer": 4}


@async_test
async def test_stream_without_entries_is_copied_while_it_is_open():
    async with cluster(2) as (here, there), here.writer("answer"):
        await until(lambda: held(there) == {"answer": 0})


@async_test
async def test_reader_reports_nothing_once_it_knows_of_the_end(monkeypatch):
    async with cluster(2) as (here, there):
        await write(here, "answer", range(3))
        entries = there.read("answer")
        await anext(entries)
        reports = record_calls(monkeypatch, Pacing, "report_soon")
        assert await outcome(entries) == ([1, 2], "finished")
        assert reports == []
