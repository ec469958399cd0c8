"""A user reconnects while the old connection hangs: `replace=True` takes its place."""

import pytest

from crdtpubsub import ClosedError, ConfigError, Exit
from tests.contract.helpers import only
from tests.contract.membership.helpers import REMOVED
from tests.contract.setups import not_on
from tests.support.coroutines import async_test
from tests.support.membership_faults import inside_a_call
from tests.support.nodes import WAIT_S, at_once, exits, message, nodes, until

pytestmark = pytest.mark.net

replacing = not_on("sharded", reason="it does not support replace=True")


@replacing
@async_test
async def test_new_client_replaces_the_old_one_on_any_node(setup):
    async with setup.scopes(3) as made:
        old = made[0].client("ann", replace=True)
        for channel in ("room", "hall"):
            await old.join(channel)
            await made[1].wait_for(channel, timeout=WAIT_S)
        new = made[1].client("ann", replace=True)
        await new.join("room")
        notice = await exits(old)
        assert (notice, notice.replaced) == (REMOVED, True)
        await only(new, "room", seen_by=made)
        await only(old, "hall", seen_by=made)
        assert await made[1].join_many(iter([("hall", new)])) == 1
        assert await exits(old) == Exit("hall", "removed")
        await only(new, "room", "hall", seen_by=made)
        assert old.pending == new.pending == 0, "one exit for each membership"
        await made[1].synced(timeout=WAIT_S)
        await made[2].leave("room", new.address)
        assert not (await exits(new)).replaced


@replacing
@async_test
async def test_on_its_own_node_the_old_client_is_closed(setup):
    async with setup.scopes(2) as made:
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
        assert (notice, notice.replaced) == (REMOVED, True)
        with pytest.raises(ClosedError):
            await old.get(timeout=WAIT_S)
        await old.close()
        assert (await message(new)).data == "after"
        await only(new, "room", seen_by=made)


@pytest.mark.parametrize("count", [1, 300])
@async_test
async def test_one_of_each_pair_of_concurrent_replacements_remains(count):
    async with nodes(2, bind="tcp://127.0.0.1:*") as made:  # with pipes, the joins have an order
        small, large = sorted(made, key=lambda node: node.id)
        old, new = (
            [node.client(f"user-{n}", replace=True) for n in range(count)]
            for node in (small, large)
        )
        with inside_a_call(small), inside_a_call(large):  # so neither hears of the other's joins
            for clients in (old, new):
                at_once(clients[0].node.join_many([("room", client) for client in clients]))
        for node in made:
            await until(lambda node=node: {m.node for m in node.members("room")} == {large.id})
            assert node.count("room") == count
        assert [client.pending for client in old] == [1] * count


@async_test
async def test_id_of_an_overflowed_client_is_free_only_once():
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
