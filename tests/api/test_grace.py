"""`watch(grace_s=..., key=...)` in every kind of scope, on the real clock."""

import pickle
from time import get_clock_info, monotonic

import pytest

from crdtpubsub import Cause, Change, ConfigError, Node
from tests.contract.watching import change, ids, read
from tests.support.adapters import KINDS, scopes
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net

SHORT_S, FOR_EVER_S = 0.05, 1e300


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_rejoin_on_another_node_is_no_leave_and_a_final_leave_is_late(kind: str) -> None:
    async with scopes(kind, 2) as (here, there):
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


@async_test
async def test_client_that_replaces_another_is_no_leave_and_no_join() -> None:
    async with scopes("node", 2) as (here, there):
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


@async_test
async def test_interval_and_grace_period_end_without_another_change() -> None:
    async with Node() as node:
        ann = node.client("ann")
        await ann.join("room")
        watch = node.watch("room", interval=SHORT_S, grace_s=SHORT_S)
        await read(watch)
        await ann.close()
        assert ids((await change(watch)).left) == ["ann"]


def user_of(member):
    return member.meta["user"]


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_key_makes_one_user_of_several_tabs(kind: str) -> None:
    async with scopes(kind, 2) as (here, there):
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
async def test_error_of_the_key_function_reaches_the_reader(grace_s: float) -> None:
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
def test_key_must_be_a_plain_function(wrong) -> None:
    with pytest.raises(ConfigError, match="key must be a function"):
        Node().watch("room", key=wrong)


@pytest.mark.parametrize("wrong", [-1, float("nan"), float("inf"), True, "1", None])
def test_grace_period_must_be_a_number_of_seconds(wrong: float) -> None:
    with pytest.raises(ConfigError, match=f"grace_s must be a number of seconds.*{wrong}"):
        Node().watch("room", grace_s=wrong)


def test_change_from_a_pickle_without_replaced() -> None:
    old = Change.__new__(Change)
    old.__setstate__([(), (), (), Cause.OP])
    assert old == Change((), (), (), Cause.OP, ())
