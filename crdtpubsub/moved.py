"""Modules that have moved: their old names can still be imported, and name the same modules.

Programs import from them where an editor wrote the line, and pickles name the module of a class.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

__all__ = ["MOVED"]

MOVED: Final = {
    "arguments": "api.validation",
    "blocking": "concurrency.threads",
    "cli.asked": "cli.options",
    "cli.demo_child": "cli.demo.child",
    "cli.demo_narrator": "cli.demo.narrator",
    "cli.demo_process": "cli.demo.process",
    "cli.demo_proxy": "cli.demo.proxy",
    "cli.demo_stage": "cli.demo.stage",
    "cli.demo_story": "cli.demo.story",
    "cli.joining": "cli.session",
    "client": "api.client",
    "crdt.births": "crdt.seq_index",
    "crdt.holding": "crdt.memberset",
    "engine.addresses": "engine.membership.addresses",
    "engine.allowance": "engine.membership.allowance",
    "engine.answering": "engine.messaging.confirmed_receiver",
    "engine.antientropy": "engine.replication.antientropy",
    "engine.asking": "engine.messaging.confirmed_sender",
    "engine.budget": "links.budget",
    "engine.cluster": "engine.membership.cluster",
    "engine.delivery": "engine.messaging.routes",
    "engine.detector": "engine.membership.detector",
    "engine.dice": "engine.rng",
    "engine.gaps": "engine.replication.gaps",
    "engine.groups": "engine.messaging.queue_groups",
    "engine.inbound": "engine.messaging.accounting",
    "engine.introduction": "engine.membership.introduction",
    "engine.inviting": "engine.messaging.invitations",
    "engine.knowing": "engine.replication.tokens",
    "engine.ledger": "engine.replication.ledger",
    "engine.listening": "engine.membership.observer",
    "engine.liveness": "engine.membership.liveness",
    "engine.outbox": "links.outbox",
    "engine.outcome": "engine.messaging.outcome",
    "engine.peers": "engine.membership.peers",
    "engine.picking": "engine.messaging.queue_groups_confirmed",
    "engine.reading": "engine.engine",
    "engine.scopes": "engine.replication.scopes",
    "engine.sent": "links.sent",
    "engine.slicing": "links.slicing",
    "engine.writing": "engine.replication.replication",
    "knowing": "api.presence",
    "memberships": "api.memberships",
    "node": "api.node",
    "overlay": "api.overlay",
    "publishing": "api.overlay",
    "reading": "api.sync_clients",
    "requesting": "api.requests",
    "runtime.asked": "runtime.pending_request",
    "runtime.asking": "runtime.confirmations",
    "runtime.bell": "concurrency.bell",
    "runtime.confirming": "runtime.ticket",
    "runtime.dialling": "runtime.dialer",
    "runtime.handing": "runtime.delivery",
    "runtime.handover": "concurrency.fair_lock",
    "runtime.joining": "runtime.memberships",
    "runtime.leading": "runtime.fast.receive",
    "runtime.living": "runtime.lifecycle",
    "runtime.loop": "runtime.io_thread",
    "runtime.memory": "runtime.fast.memory",
    "runtime.picking": "runtime.queue_groups",
    "runtime.place": "runtime.addresses",
    "runtime.rosters": "runtime.member_cache",
    "runtime.sending": "links.sender",
    "runtime.spreading": "runtime.fast.fan_out",
    "runtime.streams": "runtime.fast.publish",
    "runtime.telling": "runtime.reports",
    "runtime.watchers": "runtime.watch_feeds",
    "scope": "api.scope",
    "sim.devil": "sim.fault_injector",
    "sim.ether": "sim.medium",
    "sim.work": "sim.jobs",
    "sync": "api.sync",
    "sync_overlay": "api.sync_overlay",
    "transport.door": "transport.accept",
    "transport.eager": "transport.early_dials",
    "views": "api.types",
    "waiting": "concurrency.waits",
    "waking": "concurrency.signals",
    "watching": "api.watch",
    "wire.alone": "wire.fast",
    "wire.asked": "wire.confirmed",
    "wire.read_asked": "wire.confirmed_reader",
    "wire.refusal": "wire.errors",
}
"""Old name -> new name, within this package."""

_MOVED_ELSEWHERE: Final = {"waiting": ("Events",)}
"""Old module -> its public classes that did not move with it."""


class _OldNames(MetaPathFinder, Loader):
    """Finds a module by its old name."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a module that has moved."""
        del path, target
        package, _, name = fullname.partition(".")
        return ModuleSpec(fullname, self) if package == __package__ and name in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        """Put the module of the new name in the place of `module`."""
        package, _, name = module.__name__.partition(".")
        moved = sys.modules[module.__name__] = import_module(f"{package}.{MOVED[name]}")
        for public in _MOVED_ELSEWHERE.get(name, ()):
            setattr(moved, public, getattr(sys.modules[package], public))


sys.meta_path.append(_OldNames())
