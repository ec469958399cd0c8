"""A short script: it starts a node, works without waiting for any peer, and exits."""

from tests.histories import settings
from tests.histories.settings import ALL, JOBS, NEWS
from tests.histories.workload.pools import send_jobs_and_news
from tests.histories.workload.sending import Sender
from tests.histories.workload.shifts import send_jobs


async def run_script(actor):
    rng, sender = actor.rng("script"), Sender(actor)
    pools = [*settings.POOLS]
    await actor.start()
    match rng.choice(["jobs", "sharded jobs", "mixed"]):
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
        case "mixed":
            for _ in range(rng.randint(1, 5)):
                await sender.send_random()
    if rng.random() < 0.6:
        await send_jobs_and_news(sender, rng.choice(pools), rng)
    ending = rng.choice(["close", "close", "flush", "drain"])
    if ending == "flush":
        await actor.flush(timeout_s=5)
    await (actor.drain() if ending == "drain" else actor.close())
    await actor.finish_reading()
