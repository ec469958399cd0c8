"""With `grace_s`, a watch reports a leave only if the client, or its `key`, stays away."""

import pickle
from contextlib import asynccontextmanager
from time import get_clock_info, monotonic

import pytest

from crdtpubsub import Cause, Change, ConfigError, Node
from tests.contract.membership.helpers import assert_no_change, begun, items, started
from tests.contract.setups import not_on
from tests.contract.watching import change, ids, read
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import hide, paused_and_hidden
from tests.support.nodes import WAIT_S, at_once, joined, nodes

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


@not_on("sharded", reason="it does not support replace=True")
@async_test
async def test_client_that_replaces_another_is_no_leave_and_no_join(setup):
    async with setup.scopes(2) as (here, there):
        await there.client("ann", replace=True).join("room", wait="all", timeout=WAIT_S)
        watch = here.watch("room", grace_s=FOR_EVER_S)
        (old,) = (await read(watch)).members
        await here.client("ann", replace=True).join("room")
        changes = [await change(watch)]
        if not changes[0].superseded:  # the join came before the leave
            changes.append(await change(watch))
        assert not any(one.joined or one.left for one in changes)
        assert (changes[-1].superseded, changes[-1].updated) == ((old,), here.members("room"))
        assert pickle.loads(pickle.dumps(changes)) == changes


def test_change_from_a_pickle_without_superseded():
    old = Change.__new__(Change)
    old.__setstate__([(), (), (), Cause.OP])
    assert old == Change((), (), (), Cause.OP, ())


@async_test
async def test_node_that_is_back_in_time_causes_no_change(clock):
    async with nodes(2) as [here, there]:
        await joined(there, "ann", "room")
        plain = await begun(here.watch("room"))
        watch = await begun(here.watch("room", grace_s=GRACE_S))
        hide(here, there)
        assert [(await change(plain)).cause for _ in range(2)] == ["node_down", "node_up"]
        await assert_no_change(watch)
        clock.now += GRACE_S
        await assert_no_change(watch)


@async_test
async def test_late_leaves_keep_their_causes(clock):
    async with nodes(2) as (here, there):
        for id in ("bob", "cid"):
            await there.client(id).join("room", wait="all", timeout=WAIT_S)
        ann = here.client("ann")
        await ann.join("room")
        watch, members = here.watch("room", grace_s=GRACE_S), here.members("room")
        await read(watch)
        await ann.close()
        with paused_and_hidden(here, there):
            await assert_no_change(watch)
            clock.now += GRACE_S - 1
            await assert_no_change(watch)
            clock.now += 1
            closed, down = await items(watch)
        assert (ids(closed.left), closed.cause, closed.left[0].down) == (["ann"], "op", False)
        assert (ids(down.left), down.cause) == (["bob", "cid"], "node_down")
        assert down.left[0].down
        assert {*closed.left, *down.left} == {*members}
        back = await change(watch)
        assert (ids(back.joined), back.cause) == (["bob", "cid"], "node_up")


@async_test
async def test_snapshot_of_a_slow_reader_lists_the_members_in_their_grace_period(clock):
    async with nodes(1) as (node,):
        ann, bob, cid = clients = [node.client(id) for id in ("ann", "bob", "cid")]
        await node.join_many(("room", client) for client in clients)
        watch = node.watch("room", grace_s=GRACE_S)
        await read(watch)
        await cid.close()
        await assert_no_change(watch)
        await ann.close()  # this leave is lost with the backlog
        for number in range(1024):
            await bob.update("room", meta=number)
        clock.now += GRACE_S / 2
        (snapshot,) = await items(watch)
        assert ids(snapshot.members) == ["ann", "bob", "cid"]
        for id in ("cid", "ann"):
            clock.now += GRACE_S / 2
            assert [(ids(item.left), item.cause) for item in await items(watch)] == [([id], "op")]


# ---------------------------------------------------------------- readers that wait


@async_test
async def test_interval_and_grace_period_end_without_another_change():
    async with after_a_leave(interval=SHORT_S, grace_s=SHORT_S) as (_, watch):
        assert ids((await change(watch)).left) == ["ann"]


@async_test
async def test_change_does_not_wait_for_a_late_leave():
    async with after_a_leave(interval=SHORT_S, grace_s=FOR_EVER_S) as (node, watch):
        for name in ("bob", "cid"):  # the second joins during the interval after the first
            waiting = await started(change(watch))
            await node.client(name).join("room")
            assert ids((await waiting).joined) == [name]


@async_test
async def test_waiting_reader_gets_a_leave_that_another_reader_delayed():
    async with Node() as node:
        ann = await joined(node, "ann", "room")
        watch = await begun(node.watch("room", grace_s=SHORT_S))
        waiting = await started(change(watch))
        at_once(ann.leave("room"))
        with pytest.raises(TimeoutError):
            at_once(watch.get(timeout=0))  # before the waiting reader runs
        assert ids((await waiting).left) == ["ann"]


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


@pytest.mark.parametrize("wrong", ["user", read])
def test_key_must_be_a_plain_function(wrong):
    with pytest.raises(ConfigError, match="key must be a function"):
        Node().watch("room", key=wrong)
