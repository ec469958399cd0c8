"""Bulk joins and leaves keep the derived state consistent."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from crdtpubsub import ClosedError, Exit, Node
from crdtpubsub._protocol.engine.replication.replication import Replication
from crdtpubsub._protocol.wire.messages import Deltas
from tests.contract.helpers import BITE, MANY, SMALL
from tests.robustness.interrupting import check
from tests.support.cancelling import Outcome, cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_bulk_join_and_leave_are_replicated() -> None:
    async with nodes(2) as (here, there):
        clients = [here.client(f"c{n:04}") for n in range(MANY)]
        pairs = [(f"room-{n % 7}", client) for n, client in enumerate(clients)]
        assert await here.join_many(pair for pair in pairs) == MANY
        assert sum(here.count(f"room-{n}") for n in range(7)) == MANY
        assert set(clients[8].channels) == {"room-1"}
        check(here)
        await here.synced(timeout=WAIT_S)
        assert [there.members(f"room-{n}") for n in range(7)] == [
            here.members(f"room-{n}") for n in range(7)
        ]
        assert await here.join_many(pairs) == 0

        assert await here.leave_many(pairs[:1500]) == 1500
        assert await here.leave_many(pairs[:1501]) == 1
        assert not clients[8].channels
        check(here)
        await until(lambda: there.stats().members == MANY - 1501)
        assert not any(client.pending for client in clients)


@async_test
async def test_join_many_has_the_same_effect_as_join() -> None:
    """A repeated pair counts once; an existing member gets the new metadata and queue group."""
    async with Node(config=SMALL) as node:
        ann, bob = node.client("ann"), node.client("bob")
        await ann.join("room", meta=1)
        rows = [("room", ann), ("hall", ann), ("room", bob), ("room", bob)]
        assert await node.join_many(rows, meta=2, queue="workers") == 2
        members = [*node.members("room"), *node.members("hall")]
        assert [(m.id, m.meta, m.group) for m in members] == [
            ("ann", 2, "workers"),
            ("bob", 2, "workers"),
            ("ann", 2, "workers"),
        ]
        assert await node.join_many([]) == await node.leave_many([]) == 0
        check(node)


async def begun(node: Node, channel: str) -> None:
    """Wait for the first member. Each loop iteration handles one batch."""
    async with asyncio.timeout(WAIT_S):
        while not node.count(channel):  # noqa: ASYNC110
            await asyncio.sleep(0)


@async_test
async def test_other_calls_may_run_during_join_many() -> None:
    """Clients closed meanwhile are skipped, and a deleted channel ends those that had joined."""
    async with Node(config=SMALL) as node:
        clients = [node.client(f"c{n}") for n in range(3 * BITE)]
        joining = asyncio.create_task(node.join_many(("room", c) for c in clients))
        await begun(node, "room")
        assert node.count("room") == BITE
        assert await node.del_channel("room") == BITE
        await clients[-1].close()
        assert await joining == 3 * BITE - 1
        assert [m.id for m in node.members("room")] == [c.id for c in clients[BITE:-1]]
        for client in clients[:BITE]:
            assert await exits(client) == Exit("room", "removed")
        check(node)

        joining = asyncio.create_task(node.join_many(("hall", c) for c in clients[:-1]))
        await begun(node, "hall")
        await node.close()
        with pytest.raises(ClosedError):
            await joining


@async_test
async def test_cancelled_join_many_has_joined_the_first_batches() -> None:
    async with Node(config=SMALL) as node:
        clients = [node.client(f"c{n:02}") for n in range(6 * BITE)]
        pairs = [("room", client) for client in clients]
        names = [client.id for client in clients]

        async def attempt(cancelling: Callable[..., Any]) -> None:
            outcome: Outcome = await cancelling(node.join_many(pairs))
            joined = [member.id for member in node.members("room")]
            assert joined == names[: len(joined)]
            assert len(joined) % BITE == 0
            assert outcome.cancelled == (len(joined) < len(names))
            await node.join_many(pairs)
            outcome = await cancelling(node.leave_many(pairs))
            assert not outcome.cancelled or node.members("room")
            await node.leave_many(pairs)
            assert not node.members("room")
            check(node)

        assert await cancelled_everywhere(attempt) > 6


@async_test
async def test_join_many_sends_while_it_is_still_joining(monkeypatch) -> None:
    """The call is suspended between two batches. No repair can replace the pushes."""
    gossip_in = Replication.gossip_in

    def accept_only_pushes(self, record, *args, **kwargs):
        if isinstance(record, Deltas) and not record.answers:
            gossip_in(self, record, *args, **kwargs)

    async with nodes(2) as (here, there):
        with monkeypatch.context() as patch:
            patch.setattr(Replication, "gossip_in", accept_only_pushes)
            joining = here.join_many([("room", here.client()) for _ in range(2 * MANY)])
            while here.count("room") <= MANY:
                joining.send(None)  # runs until the call lets other tasks run
            assert here.count("room") < 2 * MANY
            await until(lambda: there.count("room") == here.count("room"))
        assert await asyncio.create_task(joining) == 2 * MANY
