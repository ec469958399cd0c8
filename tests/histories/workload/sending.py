"""Sends every kind of message. The payload is `[process, number, size, padding]`."""

import time
from typing import Final

from tests.histories import settings
from tests.histories.settings import ALL, JOBS, KEYS, NEWS, RPC

MESSAGES_PER_S: Final = 5
BURSTS: Final = (1, 1, 1, 4)
LONG_SHARE: Final = 0.008
LONG_BYTES: Final = (70_000, 300_000, 1_200_000)
FLOOD_MESSAGE_BYTES: Final = 50_000
KEY_COUNT: Final = 20
NAMED_SHARE: Final = 0.4
"""Of the jobs: those that name their queue group."""
WORK_INTERVAL_S: Final = 0.1
WAITS_S: Final = (0.05, 1, 3, 6)
"""For `confirm=`, and the timeouts of requests."""


def padding(rng):
    """Return no bytes, or rarely enough for several frames."""
    return b"x" * rng.choice(LONG_BYTES) if rng.random() < LONG_SHARE else b""


class Sender:
    def __init__(self, actor):
        self._actor = actor
        self._rng = actor.rng("sender")
        self._naming_rng = actor.rng("named jobs")
        self._members = {}
        """The last inbox that was seen on each host, even if it is hidden or dead now."""

    async def keep_sending(self):
        actor, rng = self._actor, self._rng
        while actor.is_working:
            for _ in range(rng.choice(BURSTS)):
                await self.send_random(concurrently=True)
            pause_s = rng.expovariate(MESSAGES_PER_S * len(BURSTS) / sum(BURSTS))
            due_at = time.monotonic() + pause_s
            await actor.rest(pause_s)
            if time.monotonic() > due_at + 3:  # the process was paused, and may have been hidden
                for member in self._members.values():
                    actor.begin(self.send("request", member, wait_s=max(WAITS_S)))

    async def flood(self):
        """Publish twice as much as a send buffer holds."""
        for _ in range(2 * settings.OUTBOX_BYTES // FLOOD_MESSAGE_BYTES):
            await self.send("broadcast", ALL, pad=b"x" * FLOOD_MESSAGE_BYTES)

    async def send_work(self, host, lasting_s):
        """Send jobs and requests in quick succession, most of them to the service of `host`."""
        actor = self._actor
        until = time.monotonic() + lasting_s
        while actor.is_working and time.monotonic() < until:
            actor.begin(self.send("request", self._members.get(host, RPC), wait_s=max(WAITS_S)))
            actor.begin(self.send("job", settings.TASKS[host]))
            await self.send("job", JOBS)
            for key in self._rng.sample(range(KEY_COUNT), 3):
                await self.send("job", KEYS, key=key)
            await actor.style.sleep(WORK_INTERVAL_S)

    async def send_random(self, *, concurrently=False):
        actor, rng = self._actor, self._rng
        operation, target = self._choose_target()
        options = {"pad": padding(rng), **self.key_for(target)}
        if operation == "request" or rng.random() < 0.25:
            options["wait_s"] = rng.choice(WAITS_S)
            if actor.style.is_asyncio and rng.random() < 0.15:
                options["cancel_after_s"] = rng.choice([0, 0.002, 0.5])
        if concurrently and "wait_s" in options:
            actor.begin(self.send(operation, target, **options))
        else:
            await self.send(operation, target, **options)

    def key_for(self, target):
        return {"key": self._rng.randrange(KEY_COUNT)} if target == KEYS else {}

    def _choose_target(self):
        rng = self._rng
        for member in self._actor.node.members(ALL):
            if member.meta in settings.HOSTS:
                self._members[member.meta] = member
        choices = [
            *[("broadcast", channel) for channel in (ALL, ALL, NEWS)],
            ("broadcast", rng.choice(settings.ROOMS)),
            ("broadcast", rng.choice(settings.ROOMS)),
            ("job", JOBS),
            ("job", KEYS),
            ("job", settings.TASKS[rng.choice(settings.HOSTS)]),
            ("request", RPC),
        ]
        member = self._members.get(rng.choice(settings.HOSTS))
        choices += [("send", member or ALL), ("request", member or RPC)]
        operation, target = rng.choice(choices)
        return ("broadcast" if target == ALL else operation), target

    async def send(
        self, operation, target, *, wait_s=None, pad=b"", cancel_after_s=None, **options
    ):
        """Send one message to a channel or a `Member`."""
        actor = self._actor
        is_channel = isinstance(target, str)
        scope = actor.scope_of(target) if is_channel else actor.node
        method = {"request": scope.request, "send": scope.send}.get(operation, scope.publish)
        options["timeout" if operation == "request" else "confirm"] = wait_s
        if operation == "job" and self._naming_rng.random() < NAMED_SHARE:
            options["queue"] = settings.GROUP
        await actor.call(
            operation,
            lambda number: method(target, [actor.name, number, len(pad), pad], **options),
            cancel_after_s=cancel_after_s,
            target=target if is_channel else target.node,
            wait_s=wait_s,
            key=options.get("key"),
            names_group="queue" in options,
        )
