"""One process of a run. It speaks the line protocol of `Process` in `tests.support.processes`."""

import faulthandler
import json
import os
import sys

from tests.histories.workload.actor import Actor
from tests.histories.workload.script import run_script
from tests.histories.workload.service import Service
from tests.histories.workload.styles import AsyncioStyle, BlockingStyle


async def obey(actor):
    service = Service(actor)
    print(json.dumps({"id": actor.node.id}), flush=True)
    while line := await actor.style.block_on(sys.stdin.readline):
        arguments = json.loads(line)
        serial, command = arguments.pop("serial"), arguments.pop("do")
        if command == "run_script":
            await run_script(actor)
        elif command != "start":  # the node starts with the next command, at a moment of the plan
            await getattr(service, command)(**arguments)
        print(json.dumps({"serial": serial, "result": None}), flush=True)
    if not actor.is_closing:
        os._exit(1)  # the driver has died


if __name__ == "__main__":
    faulthandler.enable()
    options = json.loads(sys.argv[1])
    for bug in options.pop("bugs"):
        from tests.histories.planted import PLANTED  # it imports internal modules

        plant, _rules = PLANTED[bug]
        plant()
    style = AsyncioStyle() if options.pop("is_asyncio") else BlockingStyle()
    style.run(obey(Actor(style, **options)))
