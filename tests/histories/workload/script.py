"""A short script: it starts a node, works without waiting for any peer, and exits."""

from __future__ import annotations

from tests.histories import settings
from tests.histories.settings import ALL, JOBS, NEWS
from tests.histories.workload.membership import list_sharded_members
from tests.histories.workload.sending import Sender


async def run_script(actor):
    rng, sender = actor.rng("script"), Sender(actor)
    await actor.start()
    match rng.choice(["jobs", "sharded jobs", "list", "mixed", "mixed"]):
        case "jobs":
            for _ in range(3):
                await sender.send("job", JOBS)
            await sender.send("broadcast", ALL)
        case "sharded jobs":
            for channel in rng.sample(list(settings.TASKS.values()), 4):
                await sender.send("job", channel)
            await sender.send("broadcast", NEWS)
            if rng.random() < 0.5:
                await actor.style.result(actor.scope_of(NEWS).close())
        case "list":
            await list_sharded_members(actor)
            await sender.send("broadcast", NEWS)
        case "mixed":
            for _ in range(rng.randint(1, 5)):
                await sender.send_random(waits_s=(0.05, 1, 5))
    ending = rng.choice(["close", "close", "flush", "drain"])
    if ending == "flush":
        await actor.flush(timeout_s=5)
    await (actor.drain() if ending == "drain" else actor.close())
