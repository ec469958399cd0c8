"""Subscribes, records the messages and gaps, and answers requests."""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from tests.histories import records, settings
from tests.histories.settings import ALL, GROUP, JOBS, KEYS, NEWS, ROOMS, RPC
from tests.histories.workload.sending import padding

SLOW_READ_S: Final = 0.3
OPEN_ROOMS: Final = 3


def describe_message(subscription, message):
    origin, call, size_bytes, pad = message.data
    is_intact = pad == b"x" * size_bytes
    return records.Received(subscription, origin, call, is_intact, redelivered=message.redelivered)


class Receiver:
    def __init__(self, actor):
        self._actor = actor
        self._rng = actor.rng("replies")
        self._rooms = []
        self.open = AsyncExitStack()
        """Holds the subscriptions that last until the node closes."""

    async def open_inboxes(self):
        """Open one queue in each scope, which shows the order across all kinds of messages."""
        actor = self._actor
        inboxes = [([ALL, RPC], [JOBS, KEYS]), ([NEWS], [settings.TASKS[actor.host]])]
        for (channels, groups), shift in zip(inboxes, settings.SHIFTS, strict=True):
            if actor.host in settings.STEADY_HOSTS:
                groups.append(shift)
            member = {"id": actor.name if NEWS in channels else f"{actor.name}.inbox"}
            number, inbox = await self.subscribe(self.open, channels, meta=actor.host, **member)
            for channel in groups:
                await join_group(actor, number, inbox.client, channel)

    async def open_overflowing_reader(self):
        overflow = self._actor.rng("overflow").choice(["drop_oldest", "drop_newest"])
        read = partial(self._read, pause_s=SLOW_READ_S)
        await self.subscribe(self.open, [ALL], read=read, max_pending=3, overflow=overflow)

    async def visit_rooms(self):
        """Keep replacing the oldest of a few subscriptions, sometimes by one with a pattern."""
        actor, rng = self._actor, self._actor.rng("rooms")
        while await actor.rest(rng.choice([0.3, 1, 3, 6])):
            if len(self._rooms) == OPEN_ROOMS:
                number, stack = self._rooms.pop(0)
                actor.record(records.Unsubscribing(number))
                await stack.aclose()
            stack, by_pattern = AsyncExitStack(), rng.random() < 0.2
            number, _ = await self.subscribe(stack, [rng.choice(ROOMS)], by_pattern=by_pattern)
            self._rooms.append((number, stack))

    async def subscribe(self, stack, channels, *, by_pattern=False, read=None, **options):
        """Subscribe, and start a reader: the usual one, or `read(number, subscription)`."""
        actor = self._actor
        number = next(actor.numbers)
        subscription = actor.scope_of(channels[0]).subscribe(
            *([] if by_pattern else channels),
            pattern=f"{channels[0]}*" if by_pattern else None,
            on_gap=lambda: actor.record(records.GapSignalled(number)),
            **options,
        )
        await stack.enter_async_context(actor.style.enter(subscription))
        actor.record(records.Subscribed(number, channels))
        actor.spawn_reader((read or self._read)(number, subscription))
        return number, subscription

    async def _read(self, number, subscription, pause_s=0):
        actor = self._actor
        async for message in actor.style.iterate(subscription):
            actor.record(describe_message(number, message))
            if message.wants_reply:
                actor.spawn(self.answer(message))
            await actor.rest(pause_s)

    async def answer(self, request):
        actor, (origin, call, *_) = self._actor, request.data
        await actor.style.sleep(self._rng.choice([0, 0, 0.02, 0.4]))
        await actor.style.result(request.reply([origin, call, padding(self._rng)]))


async def join_group(actor, number, client, channel):
    actor.record(records.JoiningGroup(number, channel))
    await actor.style.result(client.join(channel, queue=GROUP))
    actor.record(records.JoinedGroup(number, channel))
