"""A child that sends or receives every kind of message: see `test_faults.py`. Public API only.

A *lane* is one task or thread that sends in one scope. It numbers its calls, whatever their kind.
One client in each scope receives all kinds, so its queue shows the order across kinds.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress

from crdtpubsub import ClosedError, Member, Message, NoMembersError, UnreachableError
from tests.support.processes.child import Child, main

TIMEOUT_S = 40
GAP = "gap"

KINDS = {
    "broadcast": ("publish", "room", {}),
    "options": ("publish", "hall", {"headers": {"a": "b"}, "max_age_s": 600}),
    "pattern": ("publish", "news.today", {}),
    "long": ("publish", "room", {}),
    "direct": ("send", None, {}),
    "job": ("publish", "jobs", {}),
    "keyed job": ("publish", "jobs", {"key": 7}),
    "keyed": ("publish", "room", {"key": 7}),
    "confirmed": ("publish", "room", {"confirm": TIMEOUT_S}),
    "confirmed direct": ("send", None, {"confirm": TIMEOUT_S}),
    "confirmed job": ("publish", "jobs", {"confirm": TIMEOUT_S}),
    "confirmed keyed": ("publish", "room", {"confirm": TIMEOUT_S, "key": 7}),
    "request": ("request", "room", {"timeout": TIMEOUT_S}),
    "direct request": ("request", None, {"timeout": TIMEOUT_S}),
    "keyed request": ("request", "jobs", {"timeout": TIMEOUT_S, "key": 7}),
}
"""The method, the channel (None for one member) and the options."""


class Traffic(Child):
    def __init__(self, options):
        super().__init__(options)
        self.received = defaultdict(list)  # by scope: [lane, number], or GAP
        self.calls = defaultdict(list)  # by lane: [kind, what the caller was told]
        self.rounds = 0
        self.streaming = True
        self.streams = []

    def scopes(self):
        return {"full": self.node, "sharded": self.node.scope("sharded", sharded=True)}

    async def drain(self):
        await self.node.drain(timeout=TIMEOUT_S)

    # ---------------------------------------------------------------- the receiver

    async def receive(self):
        for name, scope in self.scopes().items():
            log = self.received[name]
            inbox = await scope.subscribe(
                "room",
                "hall",
                pattern="news.*",
                id=name,
                max_pending_bytes=2**30,
                on_gap=lambda log=log: log.append(GAP),
            )
            await inbox.client.join("jobs", queue="workers")
            self.readers.append(asyncio.create_task(self.record(inbox, log)))

    async def record(self, inbox, log):
        async for message in inbox:
            log.append(message.data[:2])
            if message.wants_reply:
                with suppress(ClosedError):
                    await message.reply(message.data)

    async def logs(self):
        return self.received

    # ---------------------------------------------------------------- the sender

    async def call(self, scope, lane, kind, to):
        method, channel, options = KINDS[kind]
        data = [lane, len(self.calls[lane]), bytes(70_000 * (kind == "long"))]
        self.calls[lane].append(call := [kind, "open"])
        target = channel or Member("room", lane.partition(" ")[0], to)
        try:
            result = await getattr(scope, method)(target, data, **options)
        except NoMembersError:
            call[1] = "refused"
        except UnreachableError as error:
            call[1] = "unknown" if "may have" in str(error) else "refused"
        except ClosedError:
            call[1] = "unknown" if method == "request" else "refused"
        else:
            assert not isinstance(result, Message) or result.data == data
            call[1] = "delivered" if isinstance(result, Message) else verdict_of(result)

    async def send_in_turn(self, to, kinds, lane="main"):
        """Await each call before the next."""
        for name, scope in self.scopes().items():
            for kind in kinds:
                await self.call(scope, f"{name} {self.node.id} {lane}", kind, to)

    async def send_concurrently(self, to, tasks, threads, rounds):
        """Start the senders, and return once one of them waits at a full buffer."""

        def lane(name):
            # Behind a short first message, backpressure would stop each lane before the limit.
            return self.send_in_turn(to, ["long", *[*KINDS] * rounds], name)

        senders = asyncio.gather(
            *[lane(f"task {n}") for n in range(tasks)],
            *[asyncio.to_thread(asyncio.run, lane(f"thread {n}")) for n in range(threads)],
        )
        self.streams.append(senders)
        while not self.node.stats().counters["waited_in_line"]:  # noqa: ASYNC110 (no event for it)
            await asyncio.sleep(0.002)

    async def stream(self, to):
        """Start calls of all kinds without awaiting the earlier ones, until `finish`."""

        async def run(scopes):
            async with asyncio.TaskGroup() as tasks:
                while self.streaming:
                    for name, scope in scopes.items():
                        for kind in KINDS:
                            tasks.create_task(self.call(scope, f"{name} stream", kind, to))
                    await asyncio.sleep(0.05 if self.rounds < 60 else 1)  # within the buffers
                    self.rounds += 1

        await self.send_in_turn(to, KINDS)  # the first use of a channel waits for its members
        self.streams.append(asyncio.create_task(run(self.scopes())))

    async def count_rounds(self):
        return self.rounds

    async def finish(self):
        self.streaming = False
        await asyncio.gather(*self.streams)
        return self.calls


def verdict_of(receipt):
    outcomes = [*receipt.owners.values(), *receipt.groups.values()]
    if receipt.complete:
        return "delivered"
    if "unknown" in outcomes:
        return "unknown"
    if receipt.held or receipt.members:
        return "queued"
    return "refused" if any(outcome.refused for outcome in outcomes) else "no members"


if __name__ == "__main__":
    asyncio.run(main(Traffic))
