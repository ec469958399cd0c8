"""Changes, watches and lists members."""

from contextlib import suppress
from typing import Final

from crdtpubsub import Snapshot
from tests.histories import records
from tests.histories.settings import NEWS, ONLINE

LIST_TIMEOUT_S: Final = 10.0


def create_users(actor):
    return [actor.node.client(f"{actor.name}.{number}", max_pending=0) for number in range(4)]


async def change_users(actor, users):
    rng, result = actor.rng("users"), actor.style.result
    while await actor.rest(rng.expovariate(2)):
        user, meta = rng.choice(users), next(actor.numbers)
        if not user.channels:
            await result(user.join(ONLINE, meta=meta, wait=False))
        elif rng.random() < 0.5:
            await result(user.update(ONLINE, meta=meta))
        else:
            meta = None
            await result(user.leave(ONLINE))
        actor.record(records.UserChanged(user.address.client, meta))


async def watch_users(actor):
    async for item in actor.style.iterate(actor.node.watch(ONLINE)):
        if isinstance(item, Snapshot):
            actor.record(records.Watched(True, _metas(item.members)))
        else:
            left = [member.id for member in item.left]
            actor.record(records.Watched(False, _metas(item.joined), _metas(item.updated), left))


async def record_view(actor, election):
    members = ()
    with suppress(TimeoutError):  # the driver asks again
        fetching = actor.scope_of(NEWS).wait_for(NEWS, 0, timeout=LIST_TIMEOUT_S)
        members = await actor.style.result(fetching)
    ids = sorted(member.id for member in members)
    actor.record(records.View(_metas(actor.node.members(ONLINE)), ids, election.is_leader))


def _metas(members):
    return {member.id: member.meta for member in members}
