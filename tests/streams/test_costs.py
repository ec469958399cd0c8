"""The requests that a stream causes."""

import pytest

from crdtpubsub.streams import service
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


@async_test
async def test_stream_without_entries_is_copied_without_waiting_for_a_round(monkeypatch):
    monkeypatch.setattr(service, "ROUND_S", 10 * WAIT_S)
    monkeypatch.setattr(service, "SWEEP_S", 10 * WAIT_S)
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


@async_test
async def test_reader_reports_nothing_if_the_copy_on_its_node_has_ended(monkeypatch):
    async with cluster(2) as (here, there):
        await write(here, "answer", range(3))
        await until(lambda: held(there) == {"answer": 4})
        reports = record_calls(monkeypatch, Pacing, "on_report")
        entries = there.read("answer")
        await anext(entries)
        await write(there, "later", [1])  # its requests follow a report
        assert reports == []
