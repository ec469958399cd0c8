"""The nodes that a whole process shares: `Node.shared`."""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from crdtpubsub.concurrency.signals import at_once
from crdtpubsub.concurrency.threads import run
from crdtpubsub.concurrency.waits import loop_here, wait_until
from crdtpubsub.native import RLock

if TYPE_CHECKING:
    from crdtpubsub.api.node import Node
    from crdtpubsub.runtime import Runtime

__all__ = ["other_shared_nodes", "shared_node"]

Key = tuple[tuple[str, Hashable], ...]


class _Entry:
    """A shared node and its start-up error, which is raised in every waiting caller."""

    def __init__(self, node: Node, runtime: Runtime) -> None:
        self.node = node
        self.runtime = runtime
        self.error: BaseException | None = None

    def ready(self) -> bool:
        """Return whether the node has started or failed to start."""
        try:
            return self.error is not None or self.runtime.started() or self.runtime.ended()
        except BaseException as error:  # noqa: BLE001  (raised by `shared_node`)
            self.error = error
            return True


_entries: Final[dict[Key, _Entry]] = {}
_entries_lock = RLock()


async def shared_node(
    make: Callable[[], tuple[Node, Runtime]], options: Mapping[str, object]
) -> Node:
    """Return the running node of these options; `make` makes it where there is none."""
    key = tuple([(name, _hashable(options[name])) for name in sorted(options)])
    with _entries_lock:
        entry = _entries.get(key)
        if entry is None or entry.runtime.closed:
            entry = _entries[key] = _Entry(*make())
            entry.runtime.start()
    await wait_until(entry.runtime.bell, entry.ready)
    if entry.error is not None:
        raise entry.error
    entry.runtime.check()  # it may be closed by now
    if (loop := loop_here()) is not None and not entry.runtime.loop_receiver.has_loop:
        entry.runtime.loop_receiver.serve(loop, at_once)
    return entry.node


@contextmanager
def other_shared_nodes() -> Iterator[None]:
    """Use a separate set of shared nodes inside this context, and close them on exit."""
    before = {**_entries}
    _entries.clear()
    try:
        yield
    finally:
        made = [entry.node for entry in _entries.values()]
        _entries.clear()
        _entries.update(before)
        for node in made:
            run(node.close())


def _hashable(value: object) -> Hashable:
    if isinstance(value, list | tuple):
        return tuple(map(_hashable, value))
    try:
        hash(value)
    except TypeError:
        return id(value)
    return value


def _forget_in_child() -> None:
    global _entries_lock  # noqa: PLW0603  (a thread of the parent may hold it)
    _entries_lock = RLock()
    _entries.clear()


os.register_at_fork(after_in_child=_forget_in_child)
