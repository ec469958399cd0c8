"""A short script: it starts a node, works without waiting for any peer, and exits."""

from tests.histories import settings
from tests.histories.settings import ALL, DUTY, JOBS, NEWS, SHARDED_DUTY
from tests.histories.workload.crowd import meet
from tests.histories.workload.meetings import hold_script_meeting
from tests.histories.workload.membership import list_sharded_members
from tests.histories.workload.pools import send_jobs_and_news
from tests.histories.workload.sending import Sender
from tests.histories.workload.shifts import send_jobs
from tests.histories.workload.tokens import change_duty


async def run_script(actor, node_ids):
    """`node_ids` are those of the running services, as a script might read them from a database."""
    rng, sender = actor.rng("script"), Sender(actor)
    pools = [*settings.POOLS]
    await actor.start()
    match rng.choice(["jobs", "sharded jobs", "list", "mixed", "mixed", "token", *["meeting"] * 4]):
        case "meeting":
            await actor.style.sleep(rng.choice([0, 0, 0, 0.5]))  # or only the scope is new
            await hold_script_meeting(actor, sender, node_ids)
        case "token":
            channel, client = rng.choice([DUTY, SHARDED_DUTY]), None
            for _ in range(2):
                client = await change_duty(actor, sender, channel, client)
                await actor.style.sleep(0.5)  # its member must exist when the message is read
        case "jobs":
            for _ in range(3):
                await sender.send("job", JOBS)
            await send_jobs(actor, sender, rng.choice(settings.SHIFTS))
            await sender.send("broadcast", ALL)
        case "sharded jobs":
            for channel in rng.sample(list(settings.TASKS.values()), 4):
                await sender.send("job", channel)
            await sender.send("broadcast", NEWS)
            if rng.random() < 0.5:
                await actor.style.result(actor.scope_of(NEWS).close())
                pools = [x for x in pools if not settings.is_sharded(x)]
        case "list":
            if rng.random() < 0.5:
                await meet(actor)
            await list_sharded_members(actor)
            await sender.send("broadcast", NEWS)
        case "mixed":
            for _ in range(rng.randint(1, 5)):
                await sender.send_random(waits_s=(0.05, 1, 5))
    if (pool_rng := actor.rng("pool jobs")).random() < 0.4:
        await send_jobs_and_news(sender, pool_rng.choice(pools), pool_rng)
    ending = rng.choice(["close", "close", "flush", "drain"])
    if ending == "flush":
        await actor.flush(timeout_s=5)
    await (actor.drain() if ending == "drain" else actor.close())
