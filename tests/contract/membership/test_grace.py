"""With `grace_s`, a watch reports a leave only if the client, or its `key`, stays away."""

from contextlib import asynccontextmanager
from time import get_clock_info, monotonic

import pytest

from crdtpubsub import Cause, Change, Node
from tests.contract.membership.helpers import begun, started
from tests.contract.watching import change, ids, read
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, nodes

pytestmark = pytest.mark.net

SHORT_S = 0.05
GRACE_S = 60
FOR_EVER_S = 1e300


@asynccontextmanager
async def after_a_leave(**options):
    """Yield a node, and its watch of "room", which "ann" has just left."""
    async with Node() as node:
        ann = await joined(node, "ann", "room")
        watch = await begun(node.watch("room", **options))
        await ann.close()
        yield node, watch


@async_test
async def test_rejoin_on_another_node_is_no_leave_and_a_final_leave_is_late(setup):
    async with setup.scopes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("room", meta=1, wait="all", timeout=WAIT_S)
        plain, patient = here.watch("room"), here.watch("room", grace_s=FOR_EVER_S)
        (old,) = (await read(plain)).members
        assert (await read(patient)).members == (old,)

        await ann.close()
        assert (await change(plain)).left == (old,)
        ann = here.client("ann")
        await ann.join("room", meta=2)
        (new,) = (await change(plain)).joined
        assert await read(patient) == Change((), (), (new,), Cause.OP, superseded=(old,))

        brief = there.watch("room", grace_s=SHORT_S)
        await there.wait_for("room", timeout=WAIT_S)
        assert (await read(brief)).members == (new,)
        left_at = monotonic()
        await ann.close()
        assert await read(brief) == Change((), (new,), (), Cause.OP)
        assert monotonic() - left_at >= SHORT_S - get_clock_info("monotonic").resolution


def test_change_from_a_pickle_without_superseded():
    old = Change.__new__(Change)
    old.__setstate__([(), (), (), Cause.OP])
    assert old == Change((), (), (), Cause.OP, ())


# ---------------------------------------------------------------- readers that wait


@async_test
async def test_interval_and_grace_period_end_without_another_change():
    async with after_a_leave(interval=SHORT_S, grace_s=SHORT_S) as (_, watch):
        assert ids((await change(watch)).left) == ["ann"]


@pytest.mark.parametrize("closed", ["watch", "node"])
@async_test
async def test_closing_does_not_wait_for_late_leaves(closed):
    async with after_a_leave(grace_s=FOR_EVER_S) as (node, watch):
        waiting = await started(read(watch))
        (watch.close if closed == "watch" else node.stop)()
        with pytest.raises(StopAsyncIteration):
            await waiting


@async_test
async def test_cancelled_reader_loses_no_late_leave():
    async with nodes(1) as (node,):
        ann, watch = node.client("ann"), node.watch("room", grace_s=0.02)
        await read(watch)

        async def attempt(cancelling):
            await ann.join("room")
            (member,) = (await change(watch)).joined
            await ann.leave("room")
            outcome = await cancelling(anext(watch))
            late = await change(watch) if outcome.cancelled else outcome.result
            assert late == Change((), (member,), (), Cause.OP)

        assert await cancelled_everywhere(attempt)


# ---------------------------------------------------------------- keys


def user_of(member):
    return member.meta["user"]


@async_test
async def test_key_makes_one_user_of_several_tabs(setup):
    async with setup.scopes(2) as (here, there):
        watch = here.watch("room", key=user_of)
        await read(watch)
        first, second = there.client(), there.client()
        await first.join("room", meta={"user": "ann"})
        (one,) = (await change(watch)).joined
        await second.join("room", meta={"user": "ann"})
        (two,) = (opened := await change(watch)).updated
        assert opened == Change((), (), (two,), Cause.OP)
        await first.close()
        assert await change(watch) == Change((), (), (two,), Cause.OP, superseded=(one,))
        await second.update("room", meta={"user": "bob"})
        renamed = await change(watch)
        assert [*map(user_of, (*renamed.left, *renamed.joined))] == ["ann", "bob"]
        await second.close()
        assert await change(watch) == Change((), renamed.joined, (), Cause.OP)


@pytest.mark.parametrize("grace_s", [0, FOR_EVER_S])
@async_test
async def test_error_of_the_key_function_reaches_the_reader(grace_s):
    async with Node() as node:
        watch, ann = node.watch("room", grace_s=grace_s, key=user_of), node.client("ann")
        await read(watch)
        await ann.join("room", meta={})
        for _ in range(2):
            with pytest.raises(KeyError, match="user"):
                await read(watch)
        await ann.update("room", meta={"user": "ann"})
        assert (await read(watch)).members == node.members("room")
