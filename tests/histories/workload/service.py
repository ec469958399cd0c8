"""A long-running process. Its public methods are the commands of the driver."""

import time
from contextlib import AsyncExitStack
from typing import Final

from tests.histories import settings
from tests.histories.workload import (
    crowd,
    feeds,
    meetings,
    membership,
    pools,
    shifts,
    streaming,
    tokens,
)
from tests.histories.workload.receiving import Receiver
from tests.histories.workload.sending import Sender

CATCH_UP_STEP_S: Final = 20.0
TERMINATE_S: Final = 30.0


class Service:
    def __init__(self, actor):
        self._actor = actor
        self._sender = Sender(actor)
        self._receiver = Receiver(actor, self._sender)
        self._stack = AsyncExitStack()
        self._election = None

    async def serve(self):
        """Start the node and all activities, without waiting for any peer."""
        actor, style, receiver = self._actor, self._actor.style, self._receiver
        await actor.start()
        sends_first = actor.rng("start").random() < 0.5
        if sends_first:
            actor.spawn(self._sender.keep_sending())
        await receiver.open_inboxes()
        if not sends_first:
            actor.spawn(self._sender.keep_sending())
        await meetings.open_guests(actor)
        await receiver.open_slow_reader()
        await feeds.open_reader(actor, receiver)
        streams = await self._enter(style.streams_class(actor.node))
        self._election = await self._enter(style.election_class(actor.node, "boss"))
        for activity in (
            receiver.visit_rooms(settings.ROOMS),
            receiver.visit_rooms(settings.ROOMS + settings.SHARDED_ROOMS),
            *[shifts.work_shifts(actor, channel) for channel in settings.SHIFTS],
            shifts.keep_sending_jobs(actor, self._sender),
            *[pools.work(actor, receiver, channel) for channel in settings.POOLS],
            pools.keep_sending(actor, self._sender),
            *[feeds.keep_sending(actor, self._sender, channel) for channel in settings.FEEDS],
            crowd.keep_changing(actor),
            crowd.make_waves(actor),
            crowd.keep_waiting(actor),
            membership.change_users(actor),
            membership.watch_users(actor),
            membership.follow_election(actor, self._election),
            meetings.keep_meeting(actor, self._sender, ["default"]),
            meetings.keep_meeting(actor, self._sender, settings.SCOPES),
            meetings.keep_meeting(actor, self._sender, ["sharded"]),
            tokens.follow(actor, settings.SHARDED_DUTY),
            tokens.keep_changing_duty(actor, self._sender, settings.DUTY),
            tokens.keep_changing_duty(actor, self._sender, settings.SHARDED_DUTY),
            streaming.write_streams(actor, streams),
            streaming.read_streams(actor, streams),
            self._flush_and_list(),
            self._adapt_pace(),
        ):
            actor.spawn(activity)

    async def flood(self):
        self._actor.spawn(self._sender.flood())

    async def send_work(self, host, lasting_s):
        self._actor.spawn(self._sender.send_work(host, lasting_s))

    async def end_meetings(self):
        self._actor.hurried_at = time.monotonic()

    async def stop_working(self):
        self._actor.is_working = False

    async def catch_up(self):
        """Return whether the peers have acknowledged all earlier messages, and no job waits."""
        is_flushed = await self._actor.flush(timeout_s=CATCH_UP_STEP_S)
        return is_flushed and not self._actor.node.stats().counters["jobs_waiting"]

    async def report(self):
        return await membership.record_final_view(self._actor, self._election)

    async def drain(self):
        await self._actor.drain()
        await self._stack.aclose()
        await self._receiver.finish_reading()

    async def drain_after_reconnect(self):
        await self._actor.wait_for_broker()
        await self.drain()

    async def terminate(self):
        self._actor.terminate()
        await self._actor.style.sleep(TERMINATE_S)  # the node may have deferred the signal

    async def _enter(self, manager):
        return await self._stack.enter_async_context(self._actor.style.enter(manager))

    async def _adapt_pace(self):
        while not self._actor.is_closing:
            await self._actor.pace.adapt_for_a_second()

    async def _flush_and_list(self):
        actor, rng = self._actor, self._actor.rng("flush")
        while actor.is_working:
            await membership.list_sharded_members(actor)
            await actor.flush(timeout_s=rng.choice([0.5, 3]))
            await actor.style.sleep(rng.uniform(0.5, 4))
