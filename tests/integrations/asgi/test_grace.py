"""`Channels(grace_s=...)`: what browsers on several workers list while a user is absent."""

from contextlib import asynccontextmanager
from functools import partial
from time import monotonic
from typing import Final

import pytest

from crdtpubsub import ConfigError
from crdtpubsub.asgi import Channels, Presence
from tests.integrations.asgi.direct import Raw
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

GRACE_S: Final = 600


async def authorize(join):
    return Presence(join.token or "", join.params, visible="hidden" not in join.params)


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


@async_test
async def test_browsers_that_join_meanwhile_keep_no_ghost(monkeypatch):
    async with nodes(2) as made:
        site = Site(made, monkeypatch)
        busy, empty = site.workers
        async with visit(busy, "bob") as bob:
            async with visit(busy, "ann"):
                await site.settle(bob)
            await site.settle(bob)
            async with visit(busy, "cid") as cid, visit(empty, "dan") as dan:
                await site.settle(bob, cid, dan)
                assert ["ann" in await listed(page) for page in (bob, cid, dan)] == [
                    True,
                    True,
                    False,
                ]
                site.ahead_s += GRACE_S
                await site.settle(bob, cid, dan)
                for page in (bob, cid, dan):
                    assert (await listed(page)).keys() == {"bob", "cid", "dan"}


@async_test
async def test_only_the_last_visible_tab_stays_listed(monkeypatch):
    async with nodes(1) as made:
        site = Site(made, monkeypatch)
        (worker,) = site.workers
        async with visit(worker, "bob") as bob, visit(worker, "ann", hidden=True):
            async with visit(worker, "ann", tab=1):
                async with visit(worker, "ann", tab=2):
                    await site.settle(bob)
                await site.settle(bob)
                assert (await listed(bob))["ann"] == [{"tab": 1}]
            await site.settle(bob)
            assert (await listed(bob))["ann"] == [{"tab": 1}]
            site.ahead_s += GRACE_S
            await site.settle(bob)
            assert "ann" not in await listed(bob)


@async_test
async def test_member_that_changes_its_key_leaves_no_ghost(monkeypatch):
    """Any program can join the channel of a topic."""
    async with nodes(1) as made:
        site, bot = Site(made, monkeypatch), made[0].client("bot")
        async with visit(site.workers[0], "bob") as bob:
            for number, key in enumerate("abc", 1):
                if key == "c":
                    await bot.leave("web:room")
                await bot.join("web:room", meta={"key": key, "meta": {}})
                await site.settle(bob)
                assert (await listed(bob)).keys() == {"bob", *"abc"[:number]}
            site.ahead_s += GRACE_S
            await site.settle(bob)
            assert (await listed(bob)).keys() == {"bob", "c"}


def test_grace_period_must_be_a_number_of_seconds():
    with pytest.raises(ConfigError, match="grace_s must be a number of seconds, 0 or more, got -1"):
        Channels(authorize, grace_s=-1)
