"""One process of a run. It speaks the line protocol of `Process` in `tests.support.processes`."""

import json
import os
import sys

from tests.histories.workload.actor import Actor
from tests.histories.workload.recovery import recover_jobs
from tests.histories.workload.script import run_script
from tests.histories.workload.service import Service
from tests.histories.workload.styles import AsyncioStyle, BlockingStyle


async def obey(actor):
    service = Service(actor)
    print(json.dumps({"id": actor.node.id}), flush=True)
    while line := await actor.style.block_on(sys.stdin.readline):
        command = json.loads(line)
        match command["do"]:
            case "start":  # the node starts with the next command, at a moment of the plan
                result = None
            case "run_script":
                result = await run_script(actor, command["node_ids"])
            case "recover_jobs":
                result = await recover_jobs(actor)
            case "send_work":
                result = await service.send_work(command["to"], command["lasting_s"])
            case name:
                result = await getattr(service, name)()
        print(json.dumps({"serial": command["serial"], "result": result}), flush=True)
    if not actor.is_closing:
        os._exit(1)  # the driver has died


if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    if bug := options.pop("bug"):
        from tests.histories.planted import PLANTED  # it imports internal modules

        plant, _rule = PLANTED[bug]
        plant()
    style = AsyncioStyle() if options.pop("is_asyncio") else BlockingStyle()
    style.run(obey(Actor(style, **options)))
