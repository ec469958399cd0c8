"""Many users whose workers are killed and started again, while messages flow."""

import asyncio
import signal
from contextlib import suppress
from typing import Final

import pytest

from crdtpubsub import Node
from tests.integrations.asgi.client import Browser, browser
from tests.integrations.asgi.workers import WAIT_S, Balancer, balancer, workers
from tests.support.coroutines import async_test
from tests.support.nodes import until

pytestmark = [pytest.mark.net, pytest.mark.nightly]

USERS: Final = 60


class User:
    """A page that connects again whenever it is disconnected, as the npm client does."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.page: Browser | None = None
        self.heard: list[list[int]] = []  # numbers of the messages, for each connection

    async def stay(self, front: Balancer) -> None:
        """Connect and join for ever."""
        while True:
            with suppress(OSError, AssertionError, Exception):
                async with browser(front.port, "/socket/websocket", compression=None) as page:
                    numbers: list[int] = []
                    self.heard.append(numbers)
                    await page.join("room:1", name=self.name)
                    self.page = page
                    while not page.closed:
                        page.came.clear()
                        numbers[:] = [message["n"] for message in page.events("message")]
                        await page.came.wait()
            self.page = None
            await asyncio.sleep(0.05)

    def sees(self, names: set[str]) -> bool:
        """Return whether the page lists everybody once."""
        people = {} if self.page is None else self.page.people
        return people.keys() == names and all(len(metas) == 1 for metas in people.values())


@async_test
async def test_presence_and_messages_survive_worker_failures() -> None:
    async with (
        workers(3) as servers,
        balancer(servers) as front,
        Node() as node,
        asyncio.TaskGroup() as group,
    ):
        users = [User(f"u{n}") for n in range(USERS)]
        names = {user.name for user in users}
        tasks = [group.create_task(user.stay(front)) for user in users]
        sent = 0

        async def talk() -> None:
            nonlocal sent
            while True:
                await node.publish("web:room:1", {"n": sent})
                sent += 1
                await asyncio.sleep(0.02)

        tasks.append(group.create_task(talk()))
        await until(lambda: all(user.sees(names) for user in users), timeout=WAIT_S)
        await servers[0].end(signal.SIGKILL)
        await until(lambda: all(user.sees(names) for user in users), timeout=WAIT_S)
        await servers[1].end(signal.SIGTERM)
        await until(lambda: all(user.sees(names) for user in users), timeout=WAIT_S)
        for task in tasks:
            task.cancel()
        connections = [numbers for user in users for numbers in user.heard if numbers]
        assert len(connections) > USERS
        for numbers in connections:  # none is missing, none comes twice
            assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))
