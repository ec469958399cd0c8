"""Two nodes, and a send buffer between them that the test fills and releases."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

from tests.robustness.interrupting import check
from tests.runtime.helpers import hold
from tests.support.gaps import Log
from tests.support.internals import core_of, open_questions
from tests.support.nodes import PATIENT, WAIT_S, message, nodes, until, wait_until

BUFFER_BYTES = 64 * 1024
SMALL = replace(
    PATIENT,
    outbox_bytes_max=BUFFER_BYTES,
    outbox_high_water_bytes=BUFFER_BYTES // 4,
    frame_bytes=BUFFER_BYTES // 4,
    publish_stall_s=600.0,
    publish_wait_max_s=600.0,
)


class Stage:
    def __init__(self, here, there):
        self.here, self.there, self.log = here, there, Log()
        self.ann = there.client("ann", on_gap=self.log.gap)
        self.lines = core_of(here).sender.lines

    def fill(self):
        """Block the link, and fill its buffer."""
        hold(self.here, self.there, held=True)
        wait_until(
            lambda: core_of(self.here).wakeups.sleeping
        )  # it may have been draining the link
        assert self.here.publish_nowait("room", bytes(BUFFER_BYTES))

    def release(self):
        hold(self.here, self.there, held=False)

    async def read(self):
        """Answer requests, and return the messages and gaps between the filler and "last"."""
        self.log.clear()
        while "last" not in self.log:
            item = await message(self.ann)
            self.log.append(item.data)
            if item.wants_reply:
                item.reply("done")
        assert self.log[0] == bytes(BUFFER_BYTES)
        return self.log[1:-1]

    async def finish(self):
        """Send "last" behind the line, and check that nothing remains."""
        last = asyncio.create_task(self.here.publish("room", "last", confirm=WAIT_S))
        await asyncio.sleep(0)
        self.release()
        (await last).check()
        await self.here.flush(timeout=WAIT_S)
        await until(lambda: not open_questions(self.here))
        assert not self.lines
        check(self.here)

    async def arrived(self):
        return (await asyncio.gather(self.read(), self.finish()))[0]


@asynccontextmanager
async def staged(config=SMALL):
    async with nodes(2, config=config) as (here, there):
        stage = Stage(here, there)
        await stage.ann.join("room")
        await stage.ann.join("jobs", queue="workers", wait="all", timeout=WAIT_S)
        await here.converged(timeout=WAIT_S)
        yield stage
        assert core_of(here).counters["internal_errors"] == 0
