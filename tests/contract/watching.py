"""Reading watches."""

import asyncio

from crdtpubsub import Change, Member, Snapshot, Watch
from tests.support.nodes import WAIT_S


async def read(watch: Watch) -> Snapshot | Change:
    async with asyncio.timeout(WAIT_S):
        return await anext(watch)


async def change(watch: Watch) -> Change:
    item = await read(watch)
    assert isinstance(item, Change), item
    return item


def ids(members: tuple[Member, ...]) -> list[str]:
    return [member.id for member in members]
