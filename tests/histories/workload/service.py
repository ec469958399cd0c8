"""A long-running process. Its public methods are the commands of the driver."""

from contextlib import AsyncExitStack

from tests.histories import settings
from tests.histories.workload import feeds, membership, pools, shifts, streaming
from tests.histories.workload.receiving import Receiver
from tests.histories.workload.sending import Sender


class Service:
    def __init__(self, actor):
        self._actor = actor
        self._sender = Sender(actor)
        self._receiver = Receiver(actor)
        self._stack = AsyncExitStack()
        self._election = None
        self._users = []

    async def serve(self):
        """Start the node and all activities, without waiting for any peer."""
        actor, style, receiver = self._actor, self._actor.style, self._receiver
        await actor.start()
        self._users = membership.create_users(actor)
        works_first = actor.rng("start").random() < 0.5
        if works_first:
            await self.work()
        await receiver.open_inboxes()
        if not works_first:
            await self.work()
        await receiver.open_overflowing_reader()
        await feeds.open_reader(actor, receiver)
        for channel in settings.POOLS:
            await pools.begin_working(actor, receiver, channel)
        streams = await self._enter(style.streams_class(actor.node))
        self._election = await self._enter(style.election_class(actor.node, "boss"))
        for activity in (
            *[shifts.work_shifts(actor, channel) for channel in settings.SHIFTS],
            membership.watch_users(actor),
            streaming.write_streams(actor, streams),
            streaming.read_streams(actor, streams),
        ):
            actor.spawn(activity)

    async def work(self):
        """Begin the activities that last for one round."""
        actor, sender = self._actor, self._sender
        actor.is_working = True
        for activity in (
            sender.keep_sending(),
            shifts.keep_sending_jobs(actor, sender),
            pools.keep_sending(actor, sender),
            *[feeds.keep_sending(actor, sender, channel) for channel in settings.FEEDS],
            self._receiver.visit_rooms(),
            membership.change_users(actor, self._users),
            self._keep_flushing(),
        ):
            actor.begin(activity)

    async def flood(self):
        self._actor.begin(self._sender.flood())

    async def send_work(self, to, lasting_s):
        self._actor.begin(self._sender.send_work(to, lasting_s))

    async def rest(self):
        await self._actor.end_work()

    async def publish_everywhere(self):
        """A later message reveals a gap, and a job makes its node take up the saved ones."""
        for channel in (settings.ALL, settings.NEWS, settings.ALL):
            await self._sender.send("broadcast", channel)
        for channel in settings.JOB_CHANNELS:
            await self._sender.send("job", channel, **self._sender.key_for(channel))

    async def record_view(self):
        await membership.record_view(self._actor, self._election)

    async def drain(self):
        await self._actor.drain()
        await self._stack.aclose()
        await self._actor.finish_reading()

    async def drain_after_reconnect(self):
        await self._actor.wait_for_broker()
        await self.drain()

    async def terminate(self):
        self._actor.terminate()
        while True:  # the node may have deferred the signal
            await self._actor.style.sleep(1)

    async def _enter(self, manager):
        return await self._stack.enter_async_context(self._actor.style.enter(manager))

    async def _keep_flushing(self):
        """A flush proves to the judge that the earlier jobs have a second copy."""
        actor, rng = self._actor, self._actor.rng("flush")
        while await actor.rest(rng.uniform(0.2, 1.5)):
            await actor.flush(timeout_s=rng.choice([0.5, 3]))
