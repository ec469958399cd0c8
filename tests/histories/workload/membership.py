"""Changes, watches and lists members, and follows an election."""

from contextlib import suppress
from typing import Final

from crdtpubsub import Snapshot
from tests.histories import records
from tests.histories.settings import NEWS, ONLINE

LIST_TIMEOUT_S: Final = 3.0


async def change_users(actor):
    rng, result = actor.rng("users"), actor.style.result
    users = [actor.node.client(f"{actor.name}.{number}", max_pending=0) for number in range(4)]
    while actor.is_working:
        user, meta = rng.choice(users), next(actor.numbers)
        if not user.channels:
            await result(user.join(ONLINE, meta=meta, wait=False))
        elif rng.random() < 0.5:
            await result(user.update(ONLINE, meta=meta))
        else:
            meta = None
            await result(user.leave(ONLINE))
        actor.record(records.UserChanged(user.address.client, meta))
        await actor.style.sleep(rng.expovariate(0.4))


async def watch_users(actor):
    async for item in actor.style.iterate(actor.node.watch(ONLINE)):
        if isinstance(item, Snapshot):
            actor.record(records.Watched(True, _metas(item.members)))
        else:
            left = [member.id for member in item.left]
            actor.record(records.Watched(False, _metas(item.joined), _metas(item.updated), left))


async def follow_election(actor, election):
    leads = False
    while not actor.is_closing:
        if election.is_leader != leads:
            leads = not leads
            actor.record(records.LeadChanged(leads))
        await actor.style.sleep(0.2)


async def list_sharded_members(actor):
    await actor.call("list", LIST_TIMEOUT_S, lambda _: _fetch_list(actor), target=NEWS)


async def record_final_view(actor, election):
    """Record what this node lists. Return it, so that the driver sees whether all agree."""
    members = ()
    with suppress(TimeoutError):
        members = await actor.style.result(_fetch_list(actor))
    ids = sorted(member.id for member in members)
    view = records.FinalView(_metas(actor.node.members(ONLINE)), ids, election.is_leader)
    actor.record(view)
    return vars(view)


def _fetch_list(actor):
    return actor.scope_of(NEWS).wait_for(NEWS, 0, timeout=LIST_TIMEOUT_S)


def _metas(members):
    return {member.id: member.meta for member in members}
