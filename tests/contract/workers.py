"""Members of the channel `jobs`, and the keys that they own."""

from collections.abc import Iterable
from typing import Any

from crdtpubsub.coordination import owner
from tests.support.nodes import WAIT_S, until


async def hire(homes: Iterable[Any], queue: str | None, **options: Any) -> dict[str, Any]:
    """Return two workers for each home by id, once all nodes know them."""
    workers = {}
    for number, home in enumerate(homes):
        for name in (f"{queue}-{number}a", f"{queue}-{number}b"):
            workers[name] = home.client(name, **options)
            await workers[name].join("jobs", queue=queue, wait="all", timeout=WAIT_S)
    return workers


async def read(workers: dict[str, Any], count: int) -> dict[str, list[Any]]:
    await until(lambda: sum(worker.pending for worker in workers.values()) >= count)
    return {
        name: [item.data for item in await worker.get_many()]
        for name, worker in workers.items()
        if worker.pending
    }


def owner_id(scope: Any, key: Any) -> str:
    return owner(getattr(scope, "blocking", scope), "jobs", key).id


def key_of(scope: Any, name: str) -> int:
    return next(key for key in range(1000) if owner_id(scope, key) == name)
