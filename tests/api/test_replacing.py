"""A user reconnects while the old connection hangs: `replace=True` takes its place."""

import pytest

from crdtpubsub import ClosedError, ConfigError, Exit, SyncNode
from tests.contract.helpers import only
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, message, nodes

pytestmark = pytest.mark.net


@async_test
async def test_new_client_replaces_the_old_one_on_any_node() -> None:
    async with nodes(3) as made:
        old = made[0].client("ann", replace=True)
        for channel in ("room", "hall"):
            await old.join(channel)
            await made[1].wait_for(channel, timeout=WAIT_S)
        new = made[1].client("ann", replace=True)
        await new.join("room")
        notice = await exits(old)
        assert (notice, notice.replaced) == (Exit("room", "removed"), True)
        await only(new, "room", seen_by=made)
        await only(old, "hall", seen_by=made)
        assert await made[1].join_many([("hall", new)]) == 1
        assert await exits(old) == Exit("hall", "removed")
        await only(new, "room", "hall", seen_by=made)
        assert old.pending == new.pending == 0, "one exit for each membership"
        await made[1].synced(timeout=WAIT_S)
        await made[2].leave("room", new.address)
        assert not (await exits(new)).replaced


@async_test
async def test_on_its_own_node_the_old_client_is_closed() -> None:
    async with nodes(2) as made:
        old = await made[0].subscribe("room", id="ann")
        await made[0].publish("room", "before")
        with pytest.raises(ConfigError, match="'ann' is open"):
            made[0].client("ann")
        new = made[0].client("ann", replace=True)
        assert made[0].members("room") == ()
        await new.join("room")
        await made[0].publish("room", "after")
        assert (await message(old.client)).data == "before"
        notice = await exits(old.client)
        assert (notice, notice.replaced) == (Exit("room", "removed"), True)
        with pytest.raises(ClosedError):
            await old.get(timeout=WAIT_S)
        await old.close()
        assert (await message(new)).data == "after"
        await only(new, "room", seen_by=made)


def test_replacing_in_blocking_code() -> None:
    with SyncNode() as one, SyncNode() as two:
        old = one.subscribe("room", id="ann", replace=True)
        two.wait_for("room", timeout=WAIT_S)
        with two.subscribe("room", id="ann", replace=True):
            with pytest.raises(ClosedError):
                old.get(timeout=WAIT_S)
            assert [exit_.reason for exit_ in old.exits] == ["removed"]
        with pytest.raises(ConfigError, match="replace must be True or False, got 1"):
            one.client("ann", replace=1)  # type: ignore[arg-type]


@async_test
async def test_id_of_an_overflowed_client_is_free_only_once() -> None:
    async with nodes(1) as [node]:
        for name in map(str, range(50)):  # a race with the I/O thread, which removes the client
            old = node.client(name, max_pending=1, overflow="close")
            await old.join(name)
            node.publish_nowait(name, 1)
            node.publish_nowait(name, 2)
            assert old.closed
            assert (await node.send(old.address, 3)).members == 0
            node.client(name)
            with pytest.raises(ConfigError, match="must be unique"):
                node.client(name)
