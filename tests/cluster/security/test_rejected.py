"""A node reports rejected peers, with the reason, to its operator."""

import asyncio
from typing import Any

import pytest

from crdtpubsub import Node, Rejected
from tests.support.coroutines import async_test
from tests.support.processes.cluster import WAIT_S

pytestmark = pytest.mark.net

SECRET = "a secret of more than 16 characters"


@pytest.mark.parametrize(
    ("ours", "theirs", "words"),
    [
        ({}, {"cluster": "another"}, "another cluster"),
        ({"secret": SECRET}, {"secret": f"{SECRET}, and another"}, "secret"),
        ({"secret": SECRET}, {}, "secret"),
    ],
    ids=["cluster", "secret", "no secret"],
)
@async_test
async def test_rejected_connection_is_reported_with_its_reason(
    ours: dict[str, Any], theirs: dict[str, Any], words: str
) -> None:
    async with Node("tcp://127.0.0.1:*", wait_for_peers=False, **ours) as here:
        events = here.events()
        async with Node(seeds=[here.endpoint], wait_for_peers=False, **theirs) as stranger:
            async with asyncio.timeout(WAIT_S):
                async for notice in events:
                    if isinstance(notice, Rejected):
                        break
            assert words in notice.reason
            assert notice.endpoint == (stranger.endpoint if "cluster" in theirs else "")
            assert notice.times
        assert not here.peers()
