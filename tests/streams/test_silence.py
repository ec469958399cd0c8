"""Streams whose readers and nodes end in the ordinary way cause no warning of lost messages."""

import pytest

from crdtpubsub._runtime.reports.losses import LOSSES
from tests.streams.helpers import cluster, outcome, write
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


@async_test
async def test_readers_that_end_early_cause_no_warning_of_a_loss(caplog):
    async with cluster(2) as (here, there):
        async with here.writer("answer") as writer:
            await writer.append(0)
            for streams in (here, there):
                entries = streams.read("answer")
                await anext(entries)
                await entries.aclose()
            await writer.append(1)
        await write(there, "other", range(3))
        assert await outcome(here.read("other")) == ([0, 1, 2], "finished")
    assert [x.getMessage() for x in caplog.records if x.crdtpubsub_kind in LOSSES] == []
