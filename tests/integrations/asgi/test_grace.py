"""`Channels(grace_s=...)`: what browsers on several workers list while a user is absent."""

from contextlib import asynccontextmanager
from functools import partial
from time import monotonic
from typing import Final

import pytest

from crdtpubsub.asgi import Channels, Presence
from tests.integrations.asgi.direct import Raw
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

GRACE_S: Final = 600


async def authorize(join):
    return Presence(join.token or "", join.params)


@asynccontextmanager
async def visit(worker, user, **params):
    async with Raw(worker, user) as page:
        await page.join("room", params)
        yield page


class Site:
    """Workers whose watches see a clock that the test can put forward."""

    def __init__(self, made, patch):
        self.nodes = made
        self.leaves: list[str] = []
        self.ahead_s = 0
        self.workers = [
            Channels(authorize, node=node, grace_s=GRACE_S, on_leave=self._left) for node in made
        ]
        self._marker = made[0].client()
        self._marks = 0
        for module in ("watch", "grace"):
            patch.setattr(f"crdtpubsub._api.{module}.monotonic", lambda: monotonic() + self.ahead_s)

    async def _left(self, leave):
        self.leaves.append(leave.presence.key)

    async def settle(self, *pages):
        """Wait until the pages have the diffs of all changes so far."""
        for node in self.nodes:
            await node.synced(timeout=WAIT_S)
        for _ in range(2):  # late leaves follow the changes that were read with them
            self._marks += 1
            await self._marker.join("web:room", meta={"key": "mark", "meta": {"n": self._marks}})
            for page in pages:
                await until(partial(self._has_mark, page))

    async def _has_mark(self, page):
        return (await page.presences("room")).get("mark") == [{"n": self._marks}]


async def listed(page):
    return {key: metas for key, metas in (await page.presences("room")).items() if key != "mark"}


def diffs(page, user):
    """Return how many connections of the user joined and left in each diff that names the user."""
    counts = [
        tuple(len(diff[side].get(user, {"metas": []})["metas"]) for side in ("joins", "leaves"))
        for diff in page.events("presence_diff")
    ]
    return [(joins, leaves) for joins, leaves in counts if joins or leaves]


@async_test
async def test_reloads_change_only_the_metadata(monkeypatch):
    async with nodes(2) as made:
        site = Site(made, monkeypatch)
        async with visit(site.workers[0], "bob") as bob:
            for number in range(3):
                async with visit(site.workers[number % 2], "ann", n=number) as ann:
                    await site.settle(ann, bob)
                    assert (
                        await listed(ann)
                        == await listed(bob)
                        == {"ann": [{"n": number}], "bob": [{}]}
                    )
                await site.settle(bob)
                site.ahead_s += GRACE_S // 2
            assert diffs(bob, "ann") == [(1, 0), (1, 1), (1, 1)]
            assert site.leaves == 3 * ["ann"]
            assert "ann" not in await site.workers[0].presences("room")
            site.ahead_s += GRACE_S // 2
            await site.settle(bob)
            assert await listed(bob) == {"bob": [{}]}
