"""Small set-ups on the public API, which the tests of the runtime use too."""

import asyncio
import subprocess
import sys
import textwrap
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final

from crdtpubsub import (
    Client,
    Config,
    Events,
    Exit,
    Member,
    Message,
    Node,
    NodeId,
    Notice,
    Scope,
    SyncNode,
)
from tests.support.nodes import WAIT_S, nodes, until, wait_until

SECRET: Final = "tr0ub4dor&3 is not a good one"
OTHER: Final = "correct horse battery staple"

ENV_SECRET: Final = "5e" * 32

MANY: Final = 2000
BITE: Final = 3
SMALL: Final = Config(transfer_births=BITE)

SENDER = NodeId("7" * 32)

CHAT = "chat"


async def next_notice(events: Events) -> Notice:
    async with asyncio.timeout(WAIT_S):
        return await anext(events)


def data_of(messages: list[Message]) -> list[Any]:
    return [message.data for message in messages]


async def ann_of(there: Node, here: Node) -> tuple[Client, Member]:
    """A client of one node, in the lobby; and the member that another node sees."""
    ann = there.client("ann")
    await ann.join("lobby")
    (member,) = await here.wait_for("lobby", 1, timeout=WAIT_S)
    return ann, member


async def only(client: Client, *channels: str, seen_by: list[Node]) -> None:
    """Every node lists that client alone in these channels."""
    for node in seen_by:
        for channel in channels:
            await until(
                lambda node=node, channel=channel: (  # type: ignore[misc]
                    [(m.node, m.id) for m in node.members(channel)] == [(client.node.id, client.id)]
                )
            )


async def answering(client: Client) -> None:
    """Reply to each request with its data and the responder's identity."""
    async for item in client:
        if isinstance(item, Message) and item.wants_reply:
            await item.reply([item.data, client.id], headers={"by": client.id})


@asynccontextmanager
async def sharded(count: int, full: int = 0) -> AsyncIterator[list[Scope]]:
    """Open one scope on `count` nodes; the last `full` of them hold all members."""
    async with nodes(count) as some:
        scopes = [
            node.scope(CHAT, sharded=True if number < count - full else None)
            for number, node in enumerate(some)
        ]
        await some[0].converged(timeout=WAIT_S)
        yield scopes


async def same(scope: Scope) -> None:
    """Wait until all nodes know the marks of all others."""
    for node in (scope, scope.node):
        await node.converged(timeout=WAIT_S)


@contextmanager
def pair() -> Iterator[tuple[SyncNode, SyncNode]]:
    with (
        SyncNode("tcp://127.0.0.1:*", name="one", seeds=[]) as one,
        SyncNode(name="two", seeds=[one.endpoint]) as two,
    ):
        wait_until(lambda: all(sum(p.linked for p in n.peers()) == 1 for n in (one, two)))
        yield one, two


def data(item: Message | Exit) -> object:
    assert isinstance(item, Message)
    return item.data


def python(script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-W", "error", "-X", "dev", "-c", textwrap.dedent(script)],
        check=False,
        capture_output=True,
        text=True,
        timeout=60,
    )


def of(script: str) -> list[str]:
    """Run the program and return its output; it must succeed with nothing on stderr."""
    ran = python(script)
    assert (ran.returncode, ran.stderr) == (0, "")
    return ran.stdout.splitlines()
