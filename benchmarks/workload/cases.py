"""The cases, and the systems that run them."""

from dataclasses import replace
from functools import partial
from typing import Final

from benchmarks.systems import registry
from benchmarks.systems.registry import OURS, System
from benchmarks.workload.integrations import django, django_consumer, emit
from benchmarks.workload.presence import presence
from benchmarks.workload.shapes import churn, jobs, rooms, rpc
from benchmarks.workload.worker import Case

REDIS: Final = ("redis",)
BOTH: Final = ("nats", *REDIS)
FLOOD: Final = (*BOTH, "redis-pipe")
CARRIERS: Final = ("nats-ours", "redis-ours")
"""This library over that broker. These run in any case, if `--only` names them."""
OUR_PUBSUB: Final = "ours-pubsub"
"""Our `PubSubChannelLayer`. The system `ours` is our `ChannelLayer`."""
LAYERS: Final = (OUR_PUBSUB, "redis-pubsub", "redis-core")


def _system(name: str) -> System:
    """Return a variant of the registered system whose name precedes the hyphen."""
    system = replace(registry.SYSTEMS[name.partition("-")[0]], name=name)
    if name not in LAYERS or name == OUR_PUBSUB:
        return system
    return replace(
        system,
        modules=[*system.modules, "channels_redis"],
        distributions=[*system.distributions, "channels-redis"],
        get=f"pip install channels-redis; {system.get}",
    )


SYSTEMS: Final = {name: _system(name) for name in (OURS, *FLOOD, *LAYERS, *CARRIERS)}

_script = partial(emit, write_only=True)

CASES: Final = {
    "rooms": Case(rooms, 5, 30_000, FLOOD),
    # The long warm-up uses most rooms once.
    "rooms-paced": Case(rooms, 5, 1500, BOTH, per_s=1000, warm_up=1),
    "rpc": Case(rpc, 2, 1500, BOTH, tasks=1),
    "rpc-64": Case(rpc, 2, 6400, BOTH, tasks=64),
    "queue": Case(jobs, 5, 30_000, FLOOD),
    # The window keeps a user online until its watcher has seen it.
    "presence": Case(presence, 5, 3000, BOTH, tasks=64, window=400, needs_jetstream=True),
    "presence-paced": Case(
        presence, 5, 500, BOTH, per_s=200, window=400, warm_up=1, needs_jetstream=True
    ),
    "churn": Case(churn, 8, 500, BOTH, tasks=1),
    # The window keeps the consumers' queues short.
    "django-stream": Case(django, 2, 1000, LAYERS, tasks=1, window=90),
    "django-real": Case(django_consumer, 2, 1000, LAYERS, tasks=1, window=90),
    "django-real-tokens": Case(django_consumer, 2, 400, LAYERS, per_s=200, window=90),
    "django-group": Case(django, 2, 1000, LAYERS, tasks=40, window=90, copies=100),
    "django-paced": Case(django, 2, 50, LAYERS, per_s=50, window=90, copies=100),
    "django-sync": Case(django, 2, 300, LAYERS, tasks=1, window=90, blocking=True),
    "django-first": Case(django, 2, 1, LAYERS, tasks=1, blocking=True, warm_up=0),
    "socketio": Case(emit, 3, 10_000, REDIS),
    "socketio-paced": Case(emit, 3, 200, REDIS, per_s=200),
    "socketio-first": Case(_script, 3, 1, REDIS, tasks=1, blocking=True, warm_up=0),
}
