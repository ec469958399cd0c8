"""What do the steps of a join, a merge, a publish and a read cost, one process, no peers?

Setup     One process. The set, the codec and the engine by themselves; then a `Node` alone. Two
          nodes compare a pattern for each user with a channel for each, while new users arrive.
          The timed calls of `Node.join` use `wait=False`.
Measures  Each step in a loop, garbage collector on, `--repeat` times: CPU time of the thread for
          the pure steps, and of the process (I/O thread included) for `Node`. The best repeat
          counts, since anything above it is noise from other processes.
Excludes  Building the arguments.
Compares  `reference: dict insert` and `reference: msgpack pack`, in the same loop.
Run       python -m benchmarks.micro --repeat 5
          python -m benchmarks.micro --users 5000 50000
          python -m benchmarks.micro --keys
Prints    One JSON line a step: us (best), us_median, n; and the bytes that a client takes.
"""

import asyncio
import gc
import random
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from statistics import median
from time import monotonic, process_time, thread_time
from typing import Any

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.progress import steps
from benchmarks.systems.packing import pack, unpack
from crdtpubsub import Client, Node, Subscription
from crdtpubsub._crdt.delta import PATTERN, Delta
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.delivery.buffers.batch import entries_of
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.queue_groups import Grade, RoundRobin
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub._protocol.wire.encode import encode_record, encode_row, frame
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.header import cluster_tag, pack_ends, pack_header
from crdtpubsub._protocol.wire.messages import MESSAGE, Deltas, Row
from crdtpubsub._protocol.wire.payload import pack as pack_payload
from crdtpubsub._protocol.wire.payload import unpack as unpack_payload
from crdtpubsub.coordination import owner
from crdtpubsub.names import DEFAULT_SCOPE, NodeId

ME, OTHER = NodeId("1" * 32), NodeId("2" * 32)
TAG = cluster_tag("default")
HEADER = pack_header(pack_ends(TAG, OTHER, ME), 0, 1, 1, 0, 0)
PAYLOAD = pack({"n": 123_456, "pad": b"x" * 84})
ROW: Row = envelope_of(MESSAGE, DEFAULT_SCOPE, "prices"), PAYLOAD, {}, 0, 0

SMALLER = 1
"""Divides the repetitions of each step, for smoke tests."""

Step = Callable[[], tuple[float, int]]
"""Runs an operation `n` times, and returns the seconds and `n`."""


def few(n: int) -> int:
    return max(1, n // SMALLER)


def joins(channels: int, members: int) -> MemberSet:
    made = MemberSet(OTHER)
    for channel in range(channels):
        for client in range(members):
            made.join(f"channel-{channel:05}", f"client-{channel * members + client:06}")
    return made


def timed(work: Callable[[], object], n: int) -> tuple[float, int]:
    start = thread_time()
    work()
    return thread_time() - start, n


# ---------------------------------------------------------------- the set


def dict_insert() -> tuple[float, int]:
    names = [f"client-{n:06}" for n in range(few(50_000))]
    table: dict[str, int] = {}

    def work() -> None:
        for seq, name in enumerate(names):
            table[name] = seq  # noqa: PERF403  (a comprehension is not what a set does)

    return timed(work, len(names))


def set_join(channels: int, members: int) -> tuple[float, int]:
    return timed(lambda: joins(channels, few(members)), channels * few(members))


def set_leave() -> tuple[float, int]:
    made = joins(1, few(20_000))
    seqs = list(made.clients(OTHER, "channel-00000").values())

    def work() -> None:
        for seq in seqs:
            made.remove(OTHER, (seq, seq + 1))

    return timed(work, len(seqs))


def set_merge(channels: int, members: int, slice_births: int) -> tuple[float, int]:
    theirs = joins(channels, few(members))
    total = channels * few(members)
    deltas = [
        theirs.delta(OTHER, (low, min(low + slice_births, total + 1)))
        for low in range(1, total + 1, slice_births)
    ]
    mine = MemberSet(ME)
    mine.add_owner(OTHER)

    def work() -> None:
        for delta in deltas:
            mine.merge(delta)

    took = timed(work, total)
    assert mine.size(OTHER) == total
    return took


def set_delta(slice_births: int) -> tuple[float, int]:
    theirs = joins(100, few(300))
    total = theirs.size(OTHER)

    def work() -> None:
        for low in range(1, total + 1, slice_births):
            theirs.delta(OTHER, (low, min(low + slice_births, total + 1)))

    return timed(work, total)


# ---------------------------------------------------------------- the codec


def payload_step(step: Callable[[Any], object], argument: object) -> tuple[float, int]:
    def work() -> None:
        for _ in range(few(20_000)):
            step(argument)

    return timed(work, few(20_000))


def publication_record() -> tuple[float, int]:

    def work() -> None:
        for _ in range(few(20_000)):
            encode_row(ROW)

    return timed(work, few(20_000))


def publication_decode(batch: int) -> tuple[float, int]:
    decoder = Decoder(TAG)
    (entry,) = entries_of([ROW] * batch, 0.0)
    data = frame(HEADER, [entry.record])
    turns = max(1, few(20_000) // batch)

    def work() -> None:
        for _ in range(turns):
            decoder.read(data)

    return timed(work, turns * batch)


def deltas_of(seqs: int) -> tuple[list[Delta], int]:
    n = few(min(30_000, 3000 * seqs))
    theirs = joins(100, few(300))
    return [theirs.delta(OTHER, (low, min(low + seqs, n + 1))) for low in range(1, n + 1, seqs)], n


def delta_encode(seqs: int) -> tuple[float, int]:
    deltas, n = deltas_of(seqs)

    def work() -> None:
        for delta in deltas:
            encode_record(Deltas(DEFAULT_SCOPE, (delta,)))

    return timed(work, n)


def delta_decode(seqs: int) -> tuple[float, int]:
    decoder = Decoder(TAG)
    deltas, n = deltas_of(seqs)
    frames = [frame(HEADER, [encode_record(Deltas(DEFAULT_SCOPE, (delta,)))]) for delta in deltas]

    def work() -> None:
        for data in frames:
            decoder.decode(data)

    return timed(work, n)


# ---------------------------------------------------------------- the engine


def new_engine() -> Engine:
    engine = Engine(ME, name="me", endpoint="tcp://127.0.0.1:1", rng=random.Random(1), now=0.0)
    engine.replication.watch((), whole=False)
    return engine


def engine_join() -> tuple[float, int]:
    engine = new_engine()

    def work() -> None:
        for client in range(few(20_000)):
            engine.writer(client * 1e-5).join(DEFAULT_SCOPE, "prices", f"client-{client:06}")
            engine.take()

    return timed(work, few(20_000))


def engine_route(patterns: int = 0) -> tuple[float, int]:
    engine = new_engine()
    for number in range(patterns):
        engine.writer(0.0).join(DEFAULT_SCOPE, f"topic-{number}.*", "me", traits=PATTERN)
    engine.writer(0.0).join(DEFAULT_SCOPE, "prices", "me")

    def work() -> None:
        for _ in range(few(50_000)):
            engine.route(DEFAULT_SCOPE, "prices")

    return timed(work, few(50_000))


def new_routes(patterns: int) -> tuple[float, int]:
    """The first publication to a channel: its patterns are looked up."""
    engine = new_engine()
    for number in range(patterns):
        engine.writer(0.0).join(DEFAULT_SCOPE, f"topic-{number}.*", "me", traits=PATTERN)

    def work() -> None:
        for channel in range(few(1000)):
            engine.route(DEFAULT_SCOPE, f"channel-{channel}")

    return timed(work, few(1000))


def group_turns(members: int) -> tuple[float, int]:
    """Time picks from a queue group without slow members."""
    turns = RoundRobin(random.Random(1), lambda _owner: Grade.GOOD)
    group = tuple((f"worker-{n:04}", ME) for n in range(members))

    def work() -> None:
        for _ in range(few(20_000)):
            turns.advance_past("jobs", "workers", next(turns.order("jobs", "workers", group)))

    return timed(work, few(20_000))


# ---------------------------------------------------------------- a node alone


Found = dict[str, tuple[float, int]]
"""Step -> seconds, and how often it was done."""


@contextmanager
def step(found: Found, name: str, n: int) -> Iterator[None]:
    start = process_time()
    yield
    found[name] = (process_time() - start, n)


async def node_steps() -> Found:
    found: Found = {}
    async with Node("tcp://127.0.0.1:*") as node:
        clients = await client_steps(node, found)
        await member_steps(node, clients, found)
        await message_steps(node, found)
    return found


async def client_steps(node: Node, found: Found) -> list[Client]:
    n = few(10_000)
    with step(found, "Node.client", n):
        clients = [node.client(f"client-{number:05}") for number in range(n)]
    with step(found, "Node.client that is only listed", n):
        tabs = [node.client(f"tab-{number:05}", max_pending=0) for number in range(n)]
    with step(found, "Node.join of one that is only listed", n):
        for tab in tabs:
            await node.join("tabs", tab)
    for tab in tabs:
        await tab.close()
    with step(found, "Node.join, alone", n):
        for client in clients:
            await node.join("crowd", client, wait=False)
    watch = node.watch("other")
    await anext(watch)
    with step(found, "Node.join, another channel is watched", n):
        for client in clients:
            await node.join("second crowd", client, wait=False)
    watch.close()
    return clients


async def member_steps(node: Node, clients: list[Client], found: Found) -> None:
    for size in (10, 1000):
        for client in clients[: few(size)]:
            await node.join(f"of-{size}", client)
        node.members(f"of-{size}")
        with step(found, f"Node.members of {size}, cached", few(100_000)):
            for _ in range(few(100_000)):
                node.members(f"of-{size}")
    with step(found, "Node.members of 1000, after a join", 20):
        for client in clients[few(1000) : few(1000) + 20]:
            await node.join("of-1000", client, wait=False)
            node.members("of-1000")
    with step(found, f"Node.stats beside {len(clients)} clients", 20):
        for _ in range(20):
            node.stats()


async def message_steps(node: Node, found: Found) -> None:
    n = few(20_000)
    with step(found, "Node.publish, no member", n):
        for _ in range(n):
            await node.publish("nobody", {"n": 1, "pad": b"x" * 84})

    worker = node.client("worker", max_pending=100)
    await node.join("jobs", worker, queue="workers")
    with step(found, "Node.publish to a queue group of 1, read", n):
        for _ in range(n):
            await node.publish("jobs", {"n": 1, "pad": b"x" * 84})
            await worker.get()

    async with node.subscribe("plain") as plain, node.subscribe(pattern="topic.*") as by_pattern:
        for messages, channel, name in (
            (plain, "plain", "Node.publish to 1 member, read"),
            (by_pattern, "topic.a", "Node.publish to 1 pattern, read"),
        ):
            with step(found, name, n):
                for _ in range(n):
                    await node.publish(channel, {"n": 1, "pad": b"x" * 84})
                    await messages.get()

    listeners = [
        node.client(f"listener-{number:04}", max_pending=100) for number in range(few(1000))
    ]
    for client in listeners:
        await node.join("local", client)
    start = monotonic()
    with step(found, "local delivery to 1000, read", 100 * len(listeners)):
        for _ in range(10):
            for _ in range(10):
                await node.publish("local", {"n": 1, "pad": b"x" * 84})
            for client in listeners:
                while client.pending:
                    await client.get()
    found["wall: local delivery to 1000, read"] = (monotonic() - start, 100 * len(listeners))


async def key_steps(workers: int) -> Found:
    """Publish by key to a queue group on another node; only the publisher's thread counts."""
    found: Found = {}
    async with (
        Node("tcp://127.0.0.1:*") as there,
        Node("tcp://127.0.0.1:*", seeds=[there.endpoint]) as here,
    ):
        clients = [there.client(f"worker-{number}") for number in range(workers)]
        await there.join_many([("jobs", client) for client in clients], queue="workers")
        await here.met(timeout=60)
        calls: dict[str, Callable[[int], object]] = {
            "coordination.owner": lambda key: owner(here, "jobs", key),
            "Node.publish_nowait by key": lambda key: here.publish_nowait("jobs", 1, key=key),
            "Node.publish_nowait in turn": lambda _: here.publish_nowait("jobs", 1),
        }
        for name, call in calls.items():
            call(0)
            keys = range(few(5000))
            found[f"{name}, {workers} workers"] = timed(partial(list, map(call, keys)), len(keys))
            await here.flush(timeout=60)
            changes, seconds = few(20), 0.0
            for key in range(changes):
                await clients.pop().close()
                clients.append(there.client())
                await clients[-1].join("jobs", queue="workers", wait="all", timeout=60)
                seconds += timed(partial(call, key), 1)[0]
            found[f"{name}, {workers} workers, first after a change"] = seconds, changes
    return found


async def user_steps(users: int, shape: str) -> Found:
    """Publish on one node to `users` subscribers of another, and add one for each 50 messages."""
    found: Found = {}
    kind = "patterns" if "*" in shape else "channels"
    async with (
        Node("tcp://127.0.0.1:*") as here,
        Node("tcp://127.0.0.1:*", seeds=[here.endpoint]) as there,
    ):
        subscriptions: list[Subscription] = []

        async def subscribe() -> None:
            name = shape.format(len(subscriptions))
            options = here.subscribe(pattern=name) if "*" in name else here.subscribe(name)
            subscriptions.append(await options)

        for _ in range(few(users)):
            await subscribe()
        await there.met(timeout=300)
        channels = [shape.format(user).replace("*", "mail") for user in range(few(users))]
        for case in ("first message", "later message"):
            with step(found, f"{case} to each of {users} {kind} {shape}", len(channels)):
                for number, channel in enumerate(channels):
                    if number % 50 == 0:
                        await subscribe()
                        await here.synced(timeout=300)
                    await there.publish(channel, number)
                await there.flush(timeout=300)
        assert {each.client.pending for each in subscriptions[: len(channels)]} == {2}
    return found


async def client_bytes() -> dict[str, int]:
    """Return the memory of a client before its first message, including its membership."""
    found: dict[str, int] = {}
    n = few(10_000)
    async with Node("tcp://127.0.0.1:*") as node:
        for name, max_pending in (("a client", None), ("a client that is only listed", 0)):
            names = [f"{max_pending}-{number:05}" for number in range(n)]
            gc.collect()
            tracemalloc.start()
            clients = [node.client(name, max_pending=max_pending) for name in names]
            found[name] = tracemalloc.get_traced_memory()[0] // n
            for client in clients:
                await node.join("crowd", client, wait=False)
            found[f"{name}, joined"] = tracemalloc.get_traced_memory()[0] // n
            tracemalloc.stop()
    return found


# ---------------------------------------------------------------- the question

STEPS: dict[str, Step] = {
    "reference: dict insert": dict_insert,
    "reference: msgpack pack": lambda: timed(
        lambda: [pack({"n": n, "pad": PAYLOAD}) for n in range(few(20_000))], few(20_000)
    ),
    "MemberSet.join, 1 channel": lambda: set_join(1, 30_000),
    "MemberSet.join, 3000 channels": lambda: set_join(3000, 10),
    "MemberSet.remove, one by one": set_leave,
    "MemberSet.merge, slices of 1": lambda: set_merge(100, 100, 1),
    "MemberSet.merge, slices of 256, 1 channel": lambda: set_merge(1, 30_000, 256),
    "MemberSet.merge, slices of 256, 100 channels": lambda: set_merge(100, 300, 256),
    "MemberSet.merge, slices of 256, 3000 channels": lambda: set_merge(3000, 10, 256),
    "MemberSet.merge, slices of 1500": lambda: set_merge(100, 300, 1500),
    "MemberSet.delta, slices of 1500": lambda: set_delta(1500),
    "pack a payload of 100 B": lambda: payload_step(pack_payload, {"n": 1, "pad": b"x" * 84}),
    "unpack a payload of 100 B": lambda: payload_step(unpack_payload, PAYLOAD),
    "unpack a payload of 4 KiB": lambda: payload_step(unpack_payload, pack(b"x" * 4090)),
    "reference: msgpack unpackb 100 B": lambda: payload_step(unpack, PAYLOAD),
    "encode a publication": publication_record,
    "decode a publication, alone in a frame": lambda: publication_decode(1),
    "decode a publication, 256 in a frame": lambda: publication_decode(256),
    "encode a membership, 1500 in a delta": lambda: delta_encode(1500),
    "decode a membership, 1500 in a delta": lambda: delta_decode(1500),
    "encode a membership, alone": lambda: delta_encode(1),
    "decode a membership, alone": lambda: delta_decode(1),
    "Replication.join and take": engine_join,
    "Engine.route, cached": engine_route,
    "Engine.route, cached, beside 1000 patterns": lambda: engine_route(1000),
    "Engine.route, new channel": lambda: new_routes(0),
    "Engine.route, new channel, beside 1000 patterns": lambda: new_routes(1000),
    "a turn of a queue group of 6": lambda: group_turns(6),
    "a turn of a queue group of 1000": lambda: group_turns(1000),
}


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--repeat", type=int, default=3)
    cli.add_argument("--users", type=int, nargs="+", help="only compare patterns with channels")
    cli.add_argument("--shapes", nargs="+", default=["user.{}.mail", "user.{}.*"])
    cli.add_argument("--keys", action="store_true", help="only measure routing by key")
    args = cli.parse_args()
    for workers in steps(() if args.users else (10, 1000), "keys among {} workers"):
        report_each([asyncio.run(key_steps(max(10, few(workers)))) for _ in range(args.repeat)])
    if args.keys:
        return
    sizes = args.users or [100 if args.quick else 5000]
    for users, shape in steps([*product(sizes, args.shapes)], "users"):
        report_each([asyncio.run(user_steps(users, shape)) for _ in range(args.repeat)])
    if args.users:
        return
    for name in steps(STEPS):
        report(name, [STEPS[name]() for _ in range(args.repeat)])
    report_each([asyncio.run(node_steps()) for _ in steps(range(args.repeat), "a node")])
    for name, each_bytes in asyncio.run(client_bytes()).items():
        emit("micro", f"memory of {name}", bytes=each_bytes)


def report_each(runs: list[Found]) -> None:
    for name in runs[0]:
        report(name, [found[name] for found in runs])


def report(step: str, runs: list[tuple[float, int]]) -> None:
    each_us = [seconds / n * 1e6 for seconds, n in runs]
    emit(
        "micro",
        step,
        us=round(min(each_us), 3),
        us_median=round(median(each_us), 3),
        n=runs[0][1],
    )


if __name__ == "__main__":
    run_command(main)
