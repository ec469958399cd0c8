"""A node under test. Each command reports what it did and saw, for the checkers."""

import asyncio
import contextlib
import inspect
import time
from functools import partial
from typing import Any

from crdtpubsub import Client, DrainError, Member, NodeId, QueueFullError
from tests.chaos.planted import PLANTED
from tests.support.processes.child import Child, main

Seen = tuple[str, str, str, object]
"""`(channel, owner, client, serial)`; the serial of a membership travels as its metadata."""


LOOK_EVERY_S = 0.02


class Watched(Child):
    def __init__(self, options: dict[str, Any]) -> None:
        super().__init__(options)
        self.moved: list[tuple[float, str, str]] = []
        self.watching: asyncio.Task[None] | None = None
        self.receipts: list[tuple[int, dict[str, str] | None]] = []
        self.confirming: set[asyncio.Task[None]] = set()
        self.gaps: list[tuple[str, int, float]] = []

    def client(self, id: str) -> Client:
        if id not in self.clients:
            client = self.clients[id] = self.node.client(id, on_gap=partial(self.note_gap, id))
            self.readers.append(asyncio.create_task(self.read(client)))
        return self.clients[id]

    def note_gap(self, client: str) -> None:
        self.gaps.append((client, len(self.messages.get(client, ())), time.monotonic()))

    async def plant(self, bug: str) -> None:
        PLANTED[bug]()

    async def watch(self) -> None:
        """Note from now on, 50 times a second, whose members are shown and whose are hidden."""
        self.watching = asyncio.create_task(self.watches())

    async def watches(self) -> None:
        before: dict[NodeId, bool] = {}
        while True:
            shown = {p.node: p.state != "down" for p in self.node.peers()}
            for node_id, up in shown.items():
                if before.get(node_id, up) != up:
                    self.moved.append((time.monotonic(), node_id, "shown" if up else "hidden"))
            before = shown
            await asyncio.sleep(LOOK_EVERY_S)

    async def moves(self) -> list[tuple[float, str, str]]:
        """Return `(when, node_id, shown or hidden)` for each change since the last call."""
        moved, self.moved = self.moved, []
        return moved

    async def wall_clock(self) -> float:
        """What `time.time` says."""
        return time.time()

    async def crowd(self, channel: str, count: int) -> None:
        """Join `count` clients."""
        for number in range(count):
            await self.node.client(f"m{number}").join(channel, wait=False)
            if number % 500 == 0:
                await asyncio.sleep(0)

    async def stalls(self, seconds: float) -> float:
        """Join and leave continuously; return the duration of the slowest call.

        That is the CPU time of all threads: it counts a wait for the I/O thread's work, and no wait
        for a core.
        """
        client, longest_s, ends_s = self.node.client("prober"), 0.0, time.monotonic() + seconds
        while time.monotonic() < ends_s:
            began_s = time.process_time()
            await client.join("elsewhere", wait=False)
            await client.leave("elsewhere")
            longest_s = max(longest_s, time.process_time() - began_s)
            await asyncio.sleep(0.002)
        await client.close()
        return longest_s

    async def close(self) -> None:
        if self.watching is not None:
            self.watching.cancel()
        for task in list(self.confirming):
            task.cancel()
        await super().close()

    async def enter(self, channel: str, client: str, number: int) -> bool:
        """Join, unless it is a member: a join here always makes a new membership."""
        if any(m.id == client for m in self.node.local_members(channel)):
            return False
        await self.client(client).join(channel, meta=number)
        return True

    async def quit(self, channel: str, client: str) -> dict[str, Any]:
        """Leave through the client's own handle; report the serial seen before."""
        seen = [m.meta for m in self.node.local_members(channel) if m.id == client]
        return {"seen": seen, "done": await self.leave(channel, client)}

    async def expel(self, channel: str, pick: int) -> dict[str, Any] | None:
        """Remove the pick-th member of all that are held, whoever owns it."""
        members = self.node.members(channel, include_down=True)
        if not members:
            return None
        member = members[pick % len(members)]
        done = await self.node.leave(channel, Member(channel, member.id, member.node))
        return {"owner": member.node, "client": member.id, "seen": [member.meta], "done": done}

    async def wipe(self, channel: str) -> dict[str, Any]:
        """Delete a channel; report the serials seen before, and the number removed."""
        seen = [m.meta for m in self.node.members(channel, include_down=True)]
        return {"seen": seen, "count": await self.node.del_channel(channel)}

    async def say(self, channel: str, number: int) -> dict[str, str]:
        """Publish, and return the receipt's outcome for each owner."""
        receipt = await self.node.publish(channel, number)
        return {node: str(outcome) for node, outcome in receipt.owners.items()}

    async def announce(self, channel: str, number: int) -> dict[str, Any]:
        """Publish; return the members that were known before, and the outcome for each owner."""
        known = [(m.node, m.id) for m in self.node.members(channel, include_down=True)]
        return {"subscribers": known, "owners": await self.say(channel, number)}

    async def flush(self, timeout: float) -> None:
        """Wait until no publication is on its way. The checkers judge what was lost."""
        with contextlib.suppress(DrainError):
            await self.node.flush(timeout=timeout)

    async def can_confirm(self) -> bool:
        """Whether this version of the library has confirmed publications."""
        return "confirm" in inspect.signature(self.node.publish).parameters

    async def confirm(self, channel: str, number: int, seconds: float) -> None:
        """Publish until every owner has answered; the next `look` has the receipt."""
        task = asyncio.create_task(self.confirms(channel, number, seconds))
        self.confirming.add(task)
        task.add_done_callback(self.confirming.discard)

    async def confirms(self, channel: str, number: int, seconds: float) -> None:
        publish: Any = self.node.publish  # `confirm` is asked for by name only
        try:
            receipt = await publish(channel, number, confirm=seconds)
        except QueueFullError:
            self.receipts.append((number, {}))  # nothing was sent to anybody
            return
        clients = receipt.clients
        self.receipts.append(
            (
                number,
                {
                    node: f"delivered {clients[node]}" if node in clients else str(outcome)
                    for node, outcome in receipt.owners.items()
                },
            )
        )

    async def unconfirmed(self) -> int:
        """How many publications wait for their answers."""
        return len(self.confirming)

    async def look(self, channels: list[str]) -> dict[str, Any]:
        """Everything held in these channels and all others that are listed, and what the clients
        read since the last look."""
        listed: list[Seen] = []
        hidden: list[Seen] = []
        for channel in sorted({*channels, *self.node.channels()}):
            up = set(self.node.members(channel))
            for m in self.node.members(channel, include_down=True):
                (listed if m in up else hidden).append((m.channel, m.node, m.id, m.meta))
        messages, self.messages = self.messages, {}
        exits, self.exits = self.exits, {}
        receipts, self.receipts = self.receipts, []
        gaps, self.gaps = self.gaps, []
        return {
            "gaps": gaps,
            "listed": listed,
            "hidden": hidden,
            "messages": messages,
            "exits": exits,
            "receipts": receipts,
        }


if __name__ == "__main__":
    asyncio.run(main(Watched))
