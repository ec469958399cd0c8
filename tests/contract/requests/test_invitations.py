"""`join` for a client of another node is a request to that node, which may refuse it."""

import pytest

from crdtpubsub import (
    Config,
    QueueFullError,
    UnreachableError,
)
from tests.contract.helpers import ann_of
from tests.support.coroutines import async_test
from tests.support.faults import silence
from tests.support.nodes import (
    exits,
    nodes,
)
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net


@async_test
async def test_owner_with_its_maximum_of_members_refuses_invitations():
    async with nodes(2, config=Config(owner_members_max=2)) as [here, there]:
        ann, member = await ann_of(there, here)
        await here.join("hall", member)
        with pytest.raises(
            QueueFullError, match="accepts no more members now; nothing was changed"
        ):
            await here.join("room", member)
        assert there.stats().counters["invites_full"] == 1
        await ann.leave("hall")
        await here.join("room", member)


@async_test
async def test_member_of_a_node_that_is_down_can_be_removed_but_not_invited():
    async with pair_of("node") as pair:
        (member,) = pair.here.members("room")
        await pair.cut()
        silence(pair.here, pair.peer)
        with pytest.raises(UnreachableError):
            await pair.here.join("hall", member)
        assert await pair.here.leave("room", member)
        assert not await pair.here.leave("room", member)
        pair.line.mend()
        exit_ = await exits(pair.ann)
        assert (exit_.channel, exit_.reason) == ("room", "removed")
