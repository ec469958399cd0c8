"""Every kind of message against every fault, on real processes, in a full and a sharded scope.

Each test is one fault, and carries all `KINDS`. Messages arrive once and in call order across
kinds. A test names the kinds that may fail; then the caller or the subscriber must be notified.

Jobs wait at their owner while the link is down or full, so other kinds may then overtake them.
"""

import asyncio
import signal
from contextlib import asynccontextmanager
from functools import partial
from itertools import dropwhile

import pytest

from tests.chaos.brokered import Brokered
from tests.chaos.mesh import Mesh
from tests.chaos.netns import Namespaces, missing
from tests.chaos.schedule import Rules, between
from tests.conftest import NIGHTLY
from tests.contract.messages.traffic import GAP, KINDS, TIMEOUT_S
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.processes.cluster import equals, suspend, until, until_down
from tests.support.processes.workers import QUICK

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(150)]

NETWORKS = {
    "proxies": Mesh,  # these accept connections during a partition, as a paused process's host does
    "namespaces": partial(Namespaces, wiring="veth"),
    "redis": partial(Brokered, kind="redis"),
    "nats": partial(Brokered, kind="nats"),
}

NEED_A_VISIBLE_NODE = {"confirmed direct"}
NEED_A_HOST = {kind for kind in KINDS if "request" in kind}
NEED_QUEUE_GROUPS = {kind for kind, (_, channel, _) in KINDS.items() if channel == "jobs"}
"""A sharded scope asks a node for its groups again when that node reconnects."""
JOBS = {kind for kind in KINDS if "job" in kind}
PARTITION = Rules(drop=between(["sender"], ["receiver"]))

OUTAGE_S = 15 if NIGHTLY else 0
"""How long a node stays away after it was declared down."""
OUTAGE_CONFIG = {} if NIGHTLY else QUICK


def on(*daily, nightly=()):
    """Run a test on these networks."""
    cases = []
    for name in (*daily, *nightly):
        marks = [] if name in daily else [pytest.mark.nightly]
        if name == "namespaces":
            marks += [pytest.mark.root, pytest.mark.skipif(bool(missing()), reason=str(missing()))]
        cases.append(pytest.param(NETWORKS[name], id=name, marks=marks))
    return pytest.mark.parametrize("network", cases)


@asynccontextmanager
async def receiving(network, **config):
    async with network(["receiver", "sender"], flags=("-W", "error")) as arena:
        arena.module = "tests.contract.messages.traffic"
        receiver = await arena.start("receiver", config=config)
        await receiver.ask("receive")
        yield arena, receiver


@asynccontextmanager
async def streaming(network, **config):
    async with receiving(network, **config) as (arena, receiver):
        sender = await arena.start("sender", config=config)
        await sender.ask("stream", to=receiver.id)
        await more_rounds(sender)
        yield arena, sender, receiver


async def more_rounds(sender):
    goal = await sender.ask("count_rounds") + 3

    async def reached():
        return await sender.ask("count_rounds") >= goal

    await until(reached, poll_s=0.02)


async def finish(sender):
    return await sender.ask("finish", patience_s=TIMEOUT_S + 10)


async def recover(arena, sender, receiver):
    """Stream on until both are connected again; return the calls."""
    await arena.meshed(sender, receiver)
    await more_rounds(sender)
    return await finish(sender)


def violations(calls, logs, *, may_fail=(), may_wait=(), jobs_wait=False):
    """Compare what the callers were told with what arrived.

    In a sharded scope, concurrent calls can overtake the kinds that `may_wait` for a member list.
    With `jobs_wait`, jobs keep only the order of their key.
    """
    found = {}
    for lane, told in calls.items():
        scope = lane.partition(" ")[0]
        log = [x[1] for x in logs[scope] if x != GAP and x[0] == lane]
        apart = {n for n, (kind, _) in enumerate(told) if jobs_wait and kind in JOBS}
        keyed = {n for n in apart if told[n][0] == "keyed job"}
        orders = [[x for x in log if x in part] for part in (keyed, apart - keyed)]
        for order in ([x for x in log if x not in apart], *orders):
            last = -1
            for number in order:
                has_waited = number < last and scope == "sharded" and told[number][0] in may_wait
                if number <= last and not (has_waited and log.count(number) == 1):
                    found.setdefault(f"{scope} {told[number][0]}: late or repeated", number)
                last = max(last, number)
        arrived = {*log}
        for number, (kind, verdict) in enumerate(told):
            if verdict in ("refused", "unknown") and kind not in may_fail:
                found.setdefault(f"{scope} {kind}: {verdict}", number)
            elif number in arrived:
                if verdict == "refused":
                    found.setdefault(f"{scope} {kind}: refused, but arrived", number)
            elif verdict in ("delivered", "queued") or kind not in may_fail:
                found.setdefault(f"{scope} {kind}: {verdict}, but missing", number)
    return found


async def check(calls, receiver, *, gaps=True, **allowed):
    async def look():
        return violations(calls, await receiver.ask("logs"), **allowed)

    assert calls
    assert all({kind for kind, _ in told} == {*KINDS} for told in calls.values())
    await equals(look, {}, timeout=WAIT_S)
    assert gaps or not any(GAP in log for log in (await receiver.ask("logs")).values())


check_return = partial(check, may_wait=NEED_QUEUE_GROUPS | {"request"}, jobs_wait=True)
"""For the faults in which a node is hidden, and then returns. Unlike a call with a key, a request
to a channel waits for that node's member list while it can reach no member."""


@on("proxies", nightly=["redis"])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_paused_receiver(network):
    async with streaming(network, **OUTAGE_CONFIG) as (arena, sender, receiver):
        suspend(receiver.pid)
        await until_down(sender, receiver.id)
        await asyncio.gather(more_rounds(sender), asyncio.sleep(OUTAGE_S))
        receiver.signal(signal.SIGCONT)
        calls = await recover(arena, sender, receiver)
        await check_return(calls, receiver, may_fail=NEED_A_VISIBLE_NODE)


@on("proxies", nightly=["nats"])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_paused_sender(network):
    async with streaming(network, **OUTAGE_CONFIG) as (arena, sender, receiver):
        suspend(receiver.pid)  # so that calls of each kind are open
        await more_rounds(sender)
        suspend(sender.pid)
        receiver.signal(signal.SIGCONT)
        await until_down(receiver, sender.id)
        await asyncio.sleep(OUTAGE_S)
        sender.signal(signal.SIGCONT)
        await check_return(await recover(arena, sender, receiver), receiver)


@on("proxies", nightly=["namespaces", "redis"])
@async_test
async def test_resets(network):
    async with streaming(network) as (arena, sender, receiver):
        for _ in range(2):
            await arena.impose(PARTITION)  # so that messages of each kind are in flight
            await asyncio.sleep(0.1)
            await arena.reset("sender", "receiver")
            await arena.calm()
            await more_rounds(sender)
            await arena.meshed(sender, receiver)
        calls = await recover(arena, sender, receiver)
        await check(calls, receiver, gaps=isinstance(arena, Brokered), jobs_wait=True)
        assert (await sender.ask("stats"))["publications_resent"]


@on("proxies", "namespaces", nightly=["nats"])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_partition(network):
    async with streaming(network, **OUTAGE_CONFIG) as (arena, sender, receiver):
        await arena.impose(PARTITION)
        await until_down(sender, receiver.id)
        await asyncio.gather(more_rounds(sender), asyncio.sleep(OUTAGE_S))
        await arena.calm()
        calls = await recover(arena, sender, receiver)
        await check_return(calls, receiver, may_fail=NEED_A_VISIBLE_NODE | NEED_A_HOST)
        if isinstance(arena, Namespaces):  # a request does not wait for a lost host
            assert ["request", "unknown"] in calls["full stream"]


@on("proxies", nightly=["redis"])
@async_test
async def test_concurrent_senders(network):
    small = {
        "outbox_bytes_max": 2**17,
        "outbox_high_water_bytes": 2**16,
        "link_credit_bytes": 2**18,
    }
    async with receiving(network) as (arena, receiver):
        sender = await arena.start("sender", config={**small, "publish_stall_s": 10})
        await arena.meshed(sender, receiver)
        await arena.impose(PARTITION)  # until the buffer is full
        await sender.ask("send_concurrently", to=receiver.id, tasks=40, threads=4, rounds=1)
        await arena.calm()
        await check(await finish(sender), receiver, gaps=False, jobs_wait=True)


async def check_that_missing_jobs_wait(calls, sender, receiver):
    """Assert that the sender keeps them for the next worker, and give them that verdict."""
    logs = await receiver.ask("logs")
    missing = [
        call
        for lane, told in calls.items()
        for number, call in enumerate(told)
        if call[0] in ("job", "keyed job") and [lane, number] not in logs[lane.partition(" ")[0]]
    ]

    async def waiting():
        return (await sender.ask("stats"))["jobs_waiting"]

    await equals(waiting, len(missing))
    for call in missing:
        call[1] = "kept"


@pytest.mark.parametrize("who", ["sender", "receiver"])
@on("proxies", nightly=["nats"])
@async_test
async def test_drain(network, who):
    async with streaming(network) as (arena, sender, receiver):
        await arena.impose(PARTITION)  # so that messages of each kind are in flight
        await more_rounds(sender)
        before = len(KINDS) * await sender.ask("count_rounds")
        draining = asyncio.create_task(arena.processes[who].ask("drain"))
        await asyncio.sleep(0.1)
        await arena.calm()
        await draining
        calls = await finish(sender)
        if who == "receiver":
            await check_that_missing_jobs_wait(calls, sender, receiver)
        for told in calls.values() if who == "receiver" else ():
            # Once the sender knows of the leave, the receiver is owed nothing more.
            for call in dropwhile(lambda call: call[1] != "no members", told):
                call[1] = "no members" if call[1] == "queued" else call[1]
        await check(calls, receiver, may_fail=KINDS)
        for scope, log in (await receiver.ask("logs")).items():
            lane = f"{scope} stream"
            absent = {
                told for n, (_, told) in enumerate(calls[lane][:before]) if [lane, n] not in log
            }
            assert absent <= ({"refused", "kept"} if who == "receiver" else set())


@on("redis", "nats")
@async_test
async def test_restart_of_the_broker(network):
    async with streaming(network) as (arena, sender, receiver):
        arena.broker.kill()
        await asyncio.gather(more_rounds(sender), asyncio.sleep(OUTAGE_S))
        arena.broker.start()
        await check_return(await recover(arena, sender, receiver), receiver)


@on(nightly=["redis", "nats"])
@pytest.mark.parametrize("who", ["sender", "receiver"])
@async_test
async def test_half_open_connection_to_the_broker(network, who):
    async with streaming(network) as (arena, sender, receiver):

        async def reconnected():
            return (await arena.processes[who].ask("stats"))["transport_broker_connects"] > 1

        arena.processes[who].proxy.forget_connections()
        await until(reconnected, poll_s=0.1)
        calls = await recover(arena, sender, receiver)
        await check_return(calls, receiver, gaps=who == "receiver", may_fail=NEED_A_VISIBLE_NODE)
