"""The cache example: a worker that is back in touch serves no stale price."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import Node
from examples import cache_invalidation
from examples.cache_invalidation import Cache
from tests.chaos.netns import Namespaces, missing
from tests.chaos.schedule import Rules, between
from tests.project.pages import save_programs, several_hosts
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.processes.cluster import ROOT, STRICT, WAIT_S, equals, suspend

WORKERS: Final = ("one", "two")
WHY_NOT: Final = missing() or tools.missing("curl")


class Shop:
    """Two workers and the cron script, each on its own host, with one database."""

    def __init__(self, arena: Namespaces, directory: Path) -> None:
        self.arena = arena
        self.directory = directory
        self.workers: dict[str, asyncio.subprocess.Process] = {}

    async def start(self, host: str, *arguments: str) -> asyncio.subprocess.Process:
        arena = self.arena
        return await asyncio.create_subprocess_exec(
            *("ip", "netns", "exec", arena.namespace(host), sys.executable, *STRICT),
            *(ROOT / "examples/cache_invalidation.py", *arguments),
            cwd=self.directory,
            env={
                **os.environ,
                "PYTHONPATH": str(ROOT),
                "CRDTPUBSUB_BIND": f"tcp://{arena.ip(host)}:7400",
                "CRDTPUBSUB_SEEDS": ",".join(f"tcp://{arena.ip(name)}:7400" for name in WORKERS),
                "CRDTPUBSUB_SECRET": "5e" * 32,
            },
            stdout=asyncio.subprocess.PIPE,
        )

    async def set(self, name: str, price: str) -> None:
        script = await self.start("cron", "set", name, price)
        await script.communicate()
        assert script.returncode == 0

    async def get(self, worker: str, name: str) -> str:
        url = f"http://127.0.0.1:8001/{name}"
        return (await self.arena.inside(worker, "curl", "-s", "--noproxy", "*", url)).strip()

    async def until_served(self, name: str, price: str, *workers: str) -> None:
        for worker in workers or WORKERS:
            await equals(partial(self.get, worker, name), price)


@asynccontextmanager
async def open_shop(directory: Path) -> AsyncIterator[Shop]:
    """Start the workers, and have both cache the price 1 for apples."""
    if WHY_NOT:
        pytest.skip(WHY_NOT)
    async with Namespaces((*WORKERS, "cron"), wiring="veth") as arena:
        shop = Shop(arena, directory)
        try:
            for name in WORKERS:
                worker = shop.workers[name] = await shop.start(name, "serve", "8001")
                assert worker.stdout is not None
                async with asyncio.timeout(WAIT_S):
                    assert await worker.stdout.readline() == b"serving on port 8001\n"
                assert await shop.get(name, "apple") == "unknown"
            await shop.set("apple", "1")
            await shop.until_served("apple", "1")
            yield shop
        finally:
            for worker in shop.workers.values():
                worker.kill()
                await worker.communicate()


@pytest.mark.nightly
@pytest.mark.net
@pytest.mark.root
@async_test
async def test_paused_worker_drops_its_stale_price(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop:
        suspend(shop.workers["two"].pid)
        await shop.set("apple", "2")
        await shop.until_served("apple", "2", "one")
        shop.workers["two"].send_signal(signal.SIGCONT)
        await shop.until_served("apple", "2")


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.root
@pytest.mark.parametrize(
    "others",
    [("one", "cron"), pytest.param(("cron",), marks=pytest.mark.nightly)],
    ids=["from all", "from the script"],
)
@async_test
async def test_worker_that_was_cut_off_drops_its_stale_price(
    tmp_path: Path, others: tuple[str, ...]
) -> None:
    async with open_shop(tmp_path) as shop:
        await shop.arena.impose(Rules(drop=between(["two"], others)))
        await shop.set("apple", "2")
        await shop.until_served("apple", "2", "one")
        if "one" in others:
            assert await shop.get("two", "apple") == "1"  # as the guide says
            await shop.arena.calm()
        await shop.until_served("apple", "2")


@pytest.mark.slow
@pytest.mark.net
@async_test
async def test_the_script_of_the_page_reaches_a_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_programs("docs/guide/cache-invalidation.md", tmp_path)
    several_hosts(monkeypatch)
    async with Node.from_env() as node, node.subscribe("invalidate") as keys:
        script = await asyncio.create_subprocess_exec(
            sys.executable, *STRICT, "new_price.py", cwd=tmp_path
        )
        assert await script.wait() == 0
        assert (await keys.get(timeout=WAIT_S)).data == "apple"


class Database:
    """A load reads the value at once, and returns it when `answer` is set."""

    def __init__(self) -> None:
        self.value = "old"
        self.loads = 0
        self.read, self.answer = asyncio.Event(), asyncio.Event()

    async def load(self, _key: str) -> str:
        value = self.value
        self.loads += 1
        self.read.set()
        await self.answer.wait()
        if value == "broken":
            raise OSError(value)
        return value


@pytest.mark.parametrize("how", ["message", "gap"])
@async_test
async def test_load_in_progress_is_not_cached_after_an_invalidation(how: str) -> None:
    database = Database()
    cache = Cache(database.load)
    early = asyncio.create_task(cache.get("apple"))
    await database.read.wait()
    database.value = "new"
    cache.invalidate("apple") if how == "message" else cache.clear()
    late = asyncio.create_task(cache.get("apple"))
    database.answer.set()
    assert [await early, await late, await cache.get("apple")] == ["old", "new", "new"]
    assert database.loads == 2


@async_test
async def test_failed_and_expired_loads_are_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    database = Database()
    database.answer.set()
    cache = Cache(database.load)
    database.value = "broken"
    with pytest.raises(OSError, match="broken"):
        await cache.get("apple")
    monkeypatch.setattr(cache_invalidation, "TTL_S", 0.0)
    for value in ("one", "two"):
        database.value = value
        assert await cache.get("apple") == value
