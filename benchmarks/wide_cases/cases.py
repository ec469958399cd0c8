"""The cases, and the systems that run them."""

from dataclasses import replace
from functools import partial
from typing import Any, Final

from benchmarks.systems import registry
from benchmarks.systems.registry import OURS
from benchmarks.wide_cases import messages, streams, web
from benchmarks.wide_cases.blocking import blocking
from benchmarks.wide_cases.messages import ask_all, churn, flood, jobs, pattern, rpc
from benchmarks.wide_cases.presence import Change, presence
from benchmarks.wide_cases.worker import Case

FLOOR: Final = "bare"
ACKED: Final = "redis-acked"
NATS: Final = ("nats",)
REDIS: Final = ("redis",)
RIVALS: Final = (*NATS, *REDIS)
ALL: Final = (*RIVALS, FLOOR)
NATS_AND_FLOOR: Final = (*NATS, FLOOR)

SYSTEMS: Final = {name: registry.SYSTEMS[name] for name in (OURS, *ALL)}
SYSTEMS[ACKED] = replace(SYSTEMS["redis"], name=ACKED)

_PACED: Final[dict[str, Any]] = {"window": 1, "pause_s": 0.002}
_calls = partial(Case, tasks=1)


def _flood(kind: str, operations: int, rivals: tuple[str, ...] = ALL, **case: Any) -> Case:
    return Case(partial(flood, kind=kind), operations, rivals, **case)


def _jobs(prefetch: int, operations: int, **case: Any) -> Case:
    return Case(partial(jobs, prefetch=prefetch), operations, (*REDIS, ACKED), processes=4, **case)


def _presence(change: Change, size: int, operations: int) -> Case:
    shape = partial(presence, change=change, size=size)
    return _calls(shape, operations, REDIS, processes=4, pause_s=0.002)


def _django_send(layer_class: str, operations: int) -> Case:
    shape = partial(web.django, layer_class=layer_class)
    return _calls(shape, operations, REDIS, copies=10, window=50)


def _django_visit(layer_class: str) -> Case:
    return _calls(partial(web.django, layer_class=layer_class, visit=True), 200, REDIS, processes=4)


CASES: Final = {
    "small": _flood("small", 40_000),
    "nested-1k": _flood("nested", 10_000),
    "nested-1k-paced": _flood("nested", 300, **_PACED),
    "small-10-a-second": _flood("small", 25, window=1, pause_s=0.1),
    "nested-1k-codec-node": _flood("nested-codec", 10_000, NATS),
    "dataclass": _flood("dataclass", 4000, NATS),
    "pydantic": _flood("pydantic", 4000, NATS),
    "rows-100k": _flood("rows-100k", 150, window=20),
    "rows-5m": _flood("rows-5m", 4, window=2),
    "bytes-100k": _flood("bytes-100k", 1000, window=20),
    "bytes-5m": _flood("bytes-5m", 20, window=2),
    "secret-nested-1k": Case(partial(flood, kind="nested", secret=True), 10_000, NATS),
    "secret-bytes-100k": Case(partial(flood, kind="bytes-100k", secret=True), 500, NATS, window=20),
    "sharded-small": Case(partial(flood, sharded=True), 30_000, NATS),
    "chat-both-sides": Case(partial(flood, both=True), 15_000, NATS, copies=2),
    "headers-4": Case(partial(flood, headers=True), 15_000, NATS),
    "nobody-listens": Case(messages.nobody, 20_000, RIVALS, copies=0),
    "pattern-1": Case(partial(pattern, names=20), 20_000, RIVALS),
    "pattern-1-new-names": Case(pattern, 10_000, RIVALS),
    "pattern-1000": Case(partial(pattern, patterns=1000, names=1000), 20_000, RIVALS),
    "pattern-1000-new-names": Case(partial(pattern, patterns=1000), 5000, RIVALS),
    "send-200-clients": Case(partial(messages.send, clients=200), 15_000, NATS),
    "rpc-small": _calls(partial(rpc, kind="small"), 1000, NATS_AND_FLOOR),
    "rpc-nested-1k": _calls(partial(rpc, kind="nested"), 1000, NATS_AND_FLOOR),
    "rpc-pydantic": _calls(partial(rpc, kind="pydantic"), 600, NATS),
    "rpc-16-callers": Case(partial(rpc, kind="nested"), 4000, NATS, tasks=16),
    "secret-rpc": _calls(partial(rpc, kind="nested", secret=True), 1000, NATS),
    "confirm-nested-1k": _calls(messages.confirm, 1000, NATS),
    "ask-all-3": _calls(partial(ask_all, servers_each=1), 300, NATS, processes=4),
    "ask-all-60": _calls(partial(ask_all, servers_each=20), 60, NATS, processes=4),
    "prefetch-0": _jobs(0, 1000),
    "prefetch-1": _jobs(1, 1000),
    "prefetch-10": _jobs(10, 3000),
    "prefetch-100": _jobs(100, 10_000),
    "prefetch-0-idle-workers": _jobs(0, 300, **_PACED),
    "keys-60-workers": Case(messages.keys, 20_000, NATS, processes=4),
    "meta-update-room-50": _presence("update", 50, 500),
    "meta-update-room-10k": _presence("update", 10_000, 300),
    "watch-room-50": _presence("enter", 50, 500),
    "watch-room-10k": _presence("enter", 10_000, 300),
    "watch+count-room-10k": _presence("count", 10_000, 300),
    "watch+members-room-10k": _presence("members", 10_000, 30),
    "watch+publish-room-10k": _presence("publish", 10_000, 200),
    "churn-2": _calls(churn, 400, NATS_AND_FLOOR),
    "churn-8": _calls(churn, 400, NATS_AND_FLOOR, processes=8),
    "churn-8-paced": _calls(churn, 200, NATS_AND_FLOOR, processes=8, pause_s=0.01),
    "sharded-churn-8": _calls(partial(churn, sharded=True), 150, NATS, processes=8),
    "secret-churn-8": _calls(partial(churn, secret=True), 150, NATS_AND_FLOOR, processes=8),
    "blocking-nested-1k": Case(partial(blocking, work="flood"), 5000, REDIS),
    "blocking-rpc": _calls(partial(blocking, work="rpc"), 700, REDIS),
    "blocking-prefetch-0": Case(partial(blocking, work="jobs"), 700, REDIS, processes=4),
    "stream-of-20-entries": _calls(partial(streams.whole, entries=20), 40, REDIS, processes=3),
    "stream-live-entry": _calls(streams.live, 400, REDIS, processes=3, pause_s=0.002),
    "stream-resume-last-10": _calls(streams.resume, 100, REDIS, processes=3),
    "socketio-room-50": Case(web.socket_io, 1000, REDIS, processes=3, copies=50, window=100),
    "socketio-visit": _calls(
        partial(web.socket_io, visit=True), 150, REDIS, processes=3, pause_s=0.002
    ),
    "django-send-10": _django_send("ChannelLayer", 500),
    "django-pubsub-send-10": _django_send("PubSubChannelLayer", 1000),
    "django-visit": _django_visit("ChannelLayer"),
    "django-pubsub-visit": _django_visit("PubSubChannelLayer"),
    "browsers-fan-out-500": Case(web.browsers, 200, NATS, copies=500, **_PACED),
    "idle-second-of-4": _calls(messages.idle, 3, RIVALS, processes=4),
    "script": _calls(messages.script, 3, RIVALS, processes=3, copies=2),
}
