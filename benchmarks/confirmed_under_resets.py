"""Are delivery reports correct while links break every two seconds, and at what message rate?

Setup     A publisher and two receivers, each a process, each dialled through a TCP proxy. Every
          `--reset-every-s` seconds one of: the link to a receiver is reset; the link from it; both;
          one direction is silent for a second, then reset (a one-way cut); a receiver refuses
          connections for half a second. Beside them unconfirmed messages, in a stream.
Measures  Confirmed messages that were reported delivered but never received (`lost`), received
          twice by one client (`duplicated`), or received though refused (`unexpected`): all must be
          0. `unknown` is counted separately. Each unconfirmed message must be received, or reported
          as lost. A refused connection ends the hold, so some are lost.
Excludes  Restarts of processes: tests/sim/delivery/test_confirmed.py has them.
Compares  Nothing: no alternative gives such reports.
Run       python -m benchmarks.confirmed_under_resets --messages 200000
Prints    One JSON line. Exit code 1 if a report was not true.
"""

import asyncio
from collections import Counter, defaultdict
from random import Random
from time import monotonic
from typing import Any, Final

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Child, Children, Pipe
from benchmarks.harness.progress import PROGRESS
from benchmarks.harness.waits import linked
from crdtpubsub import Node, QueueFullError, Receipt
from tests.support.lines import Line
from tests.support.ports import free_port

SURE, LOOSE = "sure", "loose"
WORKERS: Final = 512
CONFIRM_S: Final = 20.0
OUTCOMES: Final = ("", "delivered", "refused", "unknown")
HOST: Final = "127.0.0.1"


# ---------------------------------------------------------------- the processes


async def receiver(pipe: Pipe, port: int, advertise: str, seeds: list[str]) -> None:
    """Count how often each message number arrives."""
    async with Node(f"tcp://{HOST}:{port}", advertise=advertise, seeds=seeds) as node:
        sure = await node.subscribe(SURE)
        loose = await node.subscribe(LOOSE)
        seen: Counter[int] = Counter()
        got = Counter[str]()

        async def read_sure() -> None:
            async for message in sure:
                number: Any = message.data
                seen[number] += 1

        async def read_loose() -> None:
            async for _ in loose:
                got[LOOSE] += 1

        readers = [asyncio.create_task(read_sure()), asyncio.create_task(read_loose())]
        pipe.send(node.id)
        while await pipe.receive_async(1e6) is not None:
            pipe.send((dict(seen), got[LOOSE], node.stats().counters.get("publications_lost", 0)))
        for reader in readers:
            reader.cancel()


async def publisher(pipe: Pipe, port: int, advertise: str, receivers: int) -> None:
    """Publish, and record the receipts."""
    async with Node(f"tcp://{HOST}:{port}", advertise=advertise) as node:
        pipe.send(node.id)
        await linked(node, receivers)
        await node.wait_for(SURE, receivers, timeout=60)
        await node.wait_for(LOOSE, receivers, timeout=60)
        pipe.send("ready")
        messages: int = await pipe.receive_async()
        told = defaultdict[str, bytearray](lambda: bytearray(messages))  # outcomes, by owner
        numbers = iter(range(messages))
        began = monotonic()

        async def confirmed(number: int) -> Receipt:
            while True:
                try:
                    return await node.publish(SURE, number, confirm=CONFIRM_S)
                except QueueFullError:
                    await asyncio.sleep(0.01)

        async def worker() -> None:
            for number in numbers:
                receipt = await confirmed(number)
                for owner, outcome in receipt.owners.items():
                    word = "refused" if outcome.refused else str(outcome)
                    told[owner][number] = OUTCOMES.index(word)

        async def stream() -> None:
            while True:
                await node.publish(LOOSE, "x" * 200)
                await asyncio.sleep(0.0005)

        streaming = asyncio.create_task(stream())
        await asyncio.gather(*(worker() for _ in range(WORKERS)))
        took_s = monotonic() - began
        streaming.cancel()
        pipe.send((took_s, {owner: bytes(outcomes) for owner, outcomes in told.items()}))
        while await pipe.receive_async(1e6) is not None:
            pipe.send(dict(node.stats().counters))


# ---------------------------------------------------------------- the network


async def faults(proxies: list[Line], every_s: float, seed: int, seen: Counter[str]) -> None:
    """Inject one fault at a time until cancelled. The first proxy is the publisher's."""
    rng = Random(seed)
    mine, *theirs = proxies
    while True:
        await asyncio.sleep(every_s * (0.8 + 0.4 * rng.random()))
        there = rng.choice(theirs)
        kind = rng.choice(("to", "from", "both", "one way", "refused"))
        seen[kind] += 1
        if kind in ("to", "both"):
            await there.drop()
        if kind in ("from", "both"):
            await mine.drop()
        if kind == "one way":
            cut = rng.choice(proxies)
            cut.silence()
            await asyncio.sleep(1.0)
            await cut.drop()
            cut.mend()
        if kind == "refused":
            await there.close()
            await asyncio.sleep(0.5)
            await there.listen()


# ---------------------------------------------------------------- the question


async def measure(messages: int, receivers: int, every_s: float, seed: int) -> dict[str, object]:
    proxies = [Line(free_port()) for _ in range(receivers + 1)]
    for proxy in proxies:
        await proxy.listen()
    seen: Counter[str] = Counter()
    with Children() as children:
        talker = children.start(publisher, proxies[0].target_port, proxies[0].endpoint, receivers)
        await talker.receive_async()
        listeners: dict[str, Child] = {}
        for proxy in proxies[1:]:
            child = children.start(
                receiver, proxy.target_port, proxy.endpoint, [proxies[0].endpoint]
            )
            listeners[await child.receive_async()] = child
        await talker.receive_async()
        breaking = asyncio.create_task(faults(proxies, every_s, seed, seen))
        talker.send(messages)
        took_s, told = await talker.receive_async(3600.0)
        breaking.cancel()
        await asyncio.wait([breaking])
        for proxy in proxies:
            proxy.mend()
            await proxy.listen()
        until = monotonic() + 30.0
        while (verdict := await tally(talker, listeners, told))["unaccounted"]:
            if monotonic() > until:
                break
            await asyncio.sleep(0.2)
    for proxy in proxies:
        await proxy.close()
    return {
        "messages": messages,
        "receivers": receivers,
        "confirmed_per_s": round(messages / took_s),
        "took_s": round(took_s, 1),
        "faults": dict(sorted(seen.items())),
        **verdict,
    }


async def tally(talker: Child, listeners: dict[str, Child], told: dict[str, bytes]) -> Counter[str]:
    """Compare what was sent with what has been received, or reported as lost, so far."""
    verdict: Counter[str] = Counter()
    for owner, listener in listeners.items():
        listener.send("counts")
        counts, loose, reported = await listener.receive_async()
        judge(verdict, told[owner], counts)
        verdict.update(loose_received=loose, losses_reported=reported)
    talker.send("stats")
    stats = await talker.receive_async()
    for name in ("sent", "unacknowledged", "unsent", "resent"):
        verdict[f"loose_{name}"] = stats[f"publications_{name}"]
    # Receivers count the numbers that they miss, of any kind, including those of unsent messages.
    # Only a refused message may have had no number.
    missing = verdict["loose_sent"] + verdict["loose_unsent"] - verdict["loose_received"]
    missing += verdict["unknown"] - verdict["unknown_received"] - verdict["losses_reported"]
    verdict["unaccounted"] = 0 if -verdict["refused"] <= missing <= 0 else missing
    return verdict


def judge(verdict: Counter[str], told: bytes, counts: dict[int, int]) -> None:
    """Compare the deliveries at one receiver with the receipts."""
    for number, told_outcome in enumerate(told):
        came = counts.get(number, 0)
        word = (
            OUTCOMES[told_outcome] or "not_asked"
        )  # it was down then: its members were not listed
        verdict[word] += 1
        verdict["received"] += came
        verdict["duplicated"] += max(came - 1, 0)
        verdict["lost"] += word == "delivered" and not came
        verdict["unexpected"] += word in ("refused", "not_asked") and came > 0
        verdict["unknown_received"] += word == "unknown" and came > 0
    verdict["unexpected"] += sum(number >= len(told) for number in counts)


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--messages", type=int, default=200_000)
    cli.add_argument("--receivers", type=int, default=2)
    cli.add_argument("--reset-every-s", type=float, default=2.0)
    cli.add_argument("--seed", type=int, default=1)
    args = cli.parse_args()
    with PROGRESS.step(f"confirming {args.messages:,} messages"):
        row = asyncio.run(measure(args.messages, args.receivers, args.reset_every_s, args.seed))
    emit("confirmed_under_resets", f"1->{args.receivers}, seed {args.seed}", **row)
    wrong = [row.get(k, 0) for k in ("lost", "duplicated", "unexpected", "unaccounted")]
    return int(any(wrong) or not row.get("delivered"))


if __name__ == "__main__":
    run_command(main)
