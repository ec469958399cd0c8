"""Subscribes, records the messages and gaps, and answers requests."""

import time
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from tests.histories import records, settings
from tests.histories.settings import ALL, GROUP, JOBS, KEYS, NEWS, RPC
from tests.histories.workload import tokens
from tests.histories.workload.sending import padding

SUBSCRIBE_LIMIT_S: Final = 5.0
SLOW_READ_S: Final = 0.3
RELAY_SHARE: Final = 0.08


def describe_message(subscription, message):
    origin, call, _sent_at, size_bytes, pad = message.data
    is_intact = pad == b"x" * size_bytes
    return records.Received(subscription, origin, call, is_intact, redelivered=message.redelivered)


class Receiver:
    def __init__(self, actor, sender):
        self._actor, self._sender = actor, sender
        self._rng = actor.rng("replies")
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
                await actor.style.result(inbox.client.join(channel, queue=GROUP))
                actor.record(records.JoinedGroup(number, channel))

    async def open_slow_reader(self):
        overflow = self._actor.rng("overflow").choice(["drop_oldest", "drop_newest"])
        await self.subscribe(self.open, [ALL], is_slow=True, max_pending=3, overflow=overflow)

    async def visit_rooms(self, rooms):
        """Subscribe to one room after the other, sometimes by a pattern."""
        actor, rng = self._actor, self._actor.rng(rooms)
        while actor.is_working:
            async with AsyncExitStack() as stack:
                room, by_pattern = rng.choice(rooms), rng.random() < 0.2
                number, _ = await self.subscribe(stack, [room], by_pattern=by_pattern)
                await actor.style.sleep(rng.choice([0.3, 3, 12, 40]))
                if actor.is_working:
                    actor.record(records.Unsubscribing(number))
                else:
                    self.open.push_async_exit(stack.pop_all())

    async def finish_reading(self):
        """Wait until the queues of the closed node are empty."""
        for reader in self._actor.readers:
            await self._actor.style.join(reader, timeout_s=5)

    async def subscribe(
        self,
        stack,
        channels,
        *,
        by_pattern=False,
        is_slow=False,
        is_temporary=False,
        read=None,
        **options,
    ):
        """Subscribe, and start a reader: the usual one, or `read(number, subscription)`."""
        actor, since = self._actor, time.monotonic()
        number = next(actor.numbers)
        limit_s = SUBSCRIBE_LIMIT_S + actor.distance_s
        actor.record(records.Called(number, "subscribe", limit_s, channels[0]))
        try:
            subscription = actor.scope_of(channels[0]).subscribe(
                *([] if by_pattern else channels),
                pattern=f"{channels[0]}*" if by_pattern else None,
                on_gap=lambda: actor.record(records.GapSignalled(number)),
                **options,
            )
            await stack.enter_async_context(actor.style.enter(subscription))
        finally:
            actor.record(records.Returned(number))
        details = {"is_temporary": is_temporary, "prefetch": options.get("prefetch")}
        actor.record(records.Subscribed(number, since, channels, is_slow, **details))
        read = read or partial(self._read, is_slow=is_slow)
        actor.readers.append(actor.spawn(read(number, subscription)))
        return number, subscription

    async def _read(self, number, subscription, is_slow):
        actor = self._actor
        async for message in actor.style.iterate(subscription):
            received = describe_message(number, message)
            if "token" in message.headers and not is_slow:
                received.listed = tokens.list_members(actor, message)
                if received.listed is not None and self._rng.random() < RELAY_SHARE:
                    actor.spawn(tokens.relay(actor, self._sender, message))
                received.at = time.monotonic()
            actor.record(received)
            origin, _call, sent_at, *_ = message.data
            if origin != actor.name and not is_slow:
                actor.pace.note_lag(received.at - sent_at)
            if message.wants_reply:
                actor.spawn(self.answer(message))
            if is_slow and actor.is_working:
                await actor.style.sleep(SLOW_READ_S)

    async def answer(self, request):
        actor, (origin, call, *_) = self._actor, request.data
        await actor.style.sleep(self._rng.choice([0, 0, 0.02, 0.4]))
        pad = padding(self._rng)
        actor.record(records.Replying(origin, call, len(pad)))
        await actor.style.result(request.reply([origin, call, pad]))
