"""Mistakes that the node prevents or warns of, so that the manual need not explain them."""

import logging

import pytest

from crdtpubsub import Node, NotSeenError
from crdtpubsub.coordination import Election
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


def warnings(caplog):
    return [x.getMessage() for x in caplog.records if x.levelno >= logging.WARNING]


@pytest.mark.parametrize("how", ["synced", "join"])
@async_test
async def test_new_node_waits_for_the_peers_that_it_has_yet_to_discover(how):
    async def join(node, timeout):
        await node.client("ann").join(
            "room", wait="all" if how == "join" else None, timeout=timeout
        )
        await node.synced(timeout=timeout)

    async with nodes(2) as (seed, other):
        async with Node("tcp://127.0.0.1:*", seeds=[seed.endpoint], wait_for_peers=False) as new:
            await join(new, WAIT_S)
            assert seed.count("room") == other.count("room") == 1
        async with Node("tcp://127.0.0.1:*") as paused:
            with core_of(paused).lock:
                async with Node(
                    "tcp://127.0.0.1:*", seeds=[paused.endpoint], wait_for_peers=False
                ) as new:
                    with pytest.raises(NotSeenError, match="has not answered") as caught:
                        await join(new, 0.1)
            assert [*caught.value.missing] == [paused.endpoint]


@async_test
async def test_candidate_is_warned_if_another_reduces_its_grace_period(caplog):
    async with (
        nodes(2) as (here, there),
        Election(here, "cron", grace_s=30),
        Election(there, "cron"),
    ):
        await until(lambda: warnings(caplog))
    (warning,) = warnings(caplog)
    assert warning.startswith(f"{here.name}: grace_s=30 of ")
    assert f"reduced to 0 by the candidate on node {there.name!r}" in warning
