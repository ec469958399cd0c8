"""What the tests of membership share."""

import asyncio

import pytest

from crdtpubsub import ChannelChange, Exit
from tests.contract.setups import not_on
from tests.support.nodes import WAIT_S, joined

REMOVED = Exit("room", "removed")

unsharded = not_on("sharded", reason="a sharded scope lists only the channels that it follows")


async def follow(channel, *scopes):
    """Let sharded scopes list the members of a channel. The others do that anyway."""
    for scope in scopes:
        await scope.wait_for(channel, 0, timeout=WAIT_S)


async def member_elsewhere(here, there):
    """Return the client "ann" of `there`, in "lobby", and the member that `here` lists."""
    ann = await joined(there, "ann", "lobby")
    (member,) = await here.wait_for("lobby", timeout=WAIT_S)
    return ann, member


async def started(call):
    """Return a task that has run `call` until its first wait."""
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    return task


async def begun(watch):
    """Skip the first item of a watch."""
    await watch.get(timeout=WAIT_S)
    return watch


async def assert_no_change(watch):
    with pytest.raises(TimeoutError):
        await watch.get(timeout=0)


def added(*names):
    return ChannelChange(added=names, removed=())


def removed(*names):
    return ChannelChange(added=(), removed=names)
