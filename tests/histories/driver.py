"""Carries out a plan on real processes, round by round.

A round ends when the judge misses nothing, so a slow machine prolongs a run, but does not fail it.
"""

import asyncio
import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

from tests.chaos.arena import Arena
from tests.histories import records
from tests.histories.arenas import LocalCluster, create_arena
from tests.histories.judge import judge
from tests.histories.plan import ENDINGS, RESTART_MIN_S, SHAPES, Plan, Step
from tests.histories.settings import BROKERS, FAILOVERS, HOSTS, SCRIPT_HOSTS
from tests.support.processes.cluster import Gone, Process

AGREEMENT: Final = ("divergence", "stale_watch", "wrong_leader_count")
ARRIVAL: Final = ("silent_loss", "lost_job", "delivered_but_missing")
"""These rules and those of `AGREEMENT` ask for something that may still happen."""
PATIENCE_S: Final = 120.0
"""A process that needs longer to answer or to exit counts as hung."""
POLL_S: Final = 0.5
SCRIPT_LOADING_S: Final = 2.0
STUTTER_S: Final = 0.1
STUTTER_CORES: Final = 0.1
SECRET: Final = "a secret for this test only"


def run_plan(plan: Plan, directory: Path) -> None:
    """Write the records and logs of all processes to `directory`."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each process would compile the package

    async def run() -> None:
        arena = create_arena(plan.transport, plan.seed)
        arena.module = "tests.histories.workload"
        async with arena:
            await _Driver(plan, arena, directory, journal).run()
            if plan.transport in BROKERS:
                (directory / "broker.log").write_text(arena.broker.log())

    with closing(records.Journal(directory, records.DRIVER)) as journal:
        asyncio.run(run())


class _Driver:
    def __init__(
        self, plan: Plan, arena: Arena | LocalCluster, directory: Path, journal: records.Journal
    ) -> None:
        self._plan, self._arena, self._directory = plan, arena, directory
        self._record = journal.add
        self._hosts = arena.processes
        self._hosts.update({host: arena.make(host) for host in HOSTS + SCRIPT_HOSTS})
        self._serials = defaultdict(count)
        self._names: dict[str, str] = {}
        """The name of the last process of each host."""
        self._serving: set[str] = set()
        """The hosts whose service has started, and is not about to end."""
        self._pauses: Counter[int] = Counter()
        self._broker_lock = asyncio.Lock()
        self._host_locks = defaultdict(asyncio.Lock)
        self._round_began_at = 0.0

    async def run(self) -> None:
        plan = self._plan
        await asyncio.gather(*map(self._load, HOSTS))
        self._record(records.RunBegan(plan.transport, plan.seed, [*plan.seed_hosts]))
        for steps in plan.rounds:
            self._round_began_at = time.monotonic()
            await self._ask_all("work")
            async with asyncio.TaskGroup() as tasks:
                for step in steps:
                    tasks.create_task(self._perform(step))
            await self._end_round()
            if not self._all_services_run():
                break
        await asyncio.gather(*[self._finish(host, "drain") for host in HOSTS])

    # ---------------------------------------------------------------- the end of a round

    async def _end_round(self) -> None:
        """Wait until the services agree, and have all the messages that are due."""
        await self._ask_all("rest")
        if self._plan.transport in ("sentinel", "cluster"):
            await asyncio.to_thread(self._arena.broker.settle)
        await self._wait_for(AGREEMENT)
        await self._ask_all("publish_everywhere")
        await self._wait_for(AGREEMENT + ARRIVAL)
        self._record(records.RoundEnded())

    async def _wait_for(self, rules: tuple[str, ...]) -> None:
        deadline = time.monotonic() + self._plan.patience_s
        while self._all_services_run() and time.monotonic() < deadline:
            await self._ask_all("record_view")
            if await asyncio.to_thread(self._hold_so_far, rules):
                return
            await asyncio.sleep(POLL_S)

    def _all_services_run(self) -> bool:
        return all(self._hosts[host].running for host in HOSTS)

    def _hold_so_far(self, rules: tuple[str, ...]) -> bool:
        ended = records.RoundEnded()
        so_far = {
            name: [record for record in own if record.at < ended.at]
            for name, own in records.load(self._directory).items()
        }
        so_far[records.DRIVER].append(ended)
        return not judge(so_far, rules).violations

    # ---------------------------------------------------------------- steps

    async def _perform(self, step: Step) -> None:
        host, kind = step.who[0], step.kind
        if kind == "script":
            await self._run_script(host, step)
            return
        await self._wait_until(step.at_s)
        if kind == "start":
            await self._serve(host)
        elif kind == "delete_directory":
            self._arena.delete_directory()
            self._record(records.Fault(kind, time.monotonic()))
        elif kind in ("cut", "one_way", "reject", "reset", "half_close", *SHAPES):
            await self._break_network(step)
        elif kind in ("broker_pause", "broker_restart"):
            async with self._broker_lock:
                await self._break_broker(step)
        elif kind in FAILOVERS:
            if not self._broker_lock.locked():
                async with self._broker_lock:
                    await self._fail_over(step)
        elif host in self._serving:
            await self._perform_on_service(host, step)

    async def _perform_on_service(self, host: str, step: Step) -> None:
        match step.kind:
            case "flood":
                await self._ask(host, "flood")
            case "send_work":
                await self._ask(host, "send_work", to=step.who[1], lasting_s=step.lasting_s)
            case "outage" | "outage_and_drain":
                await self._disconnect_briefly(host, step)
            case "pause":
                await self._pause(host, step.lasting_s)
            case "stutter":
                await self._stutter(host, step.lasting_s)
            case kind:
                assert kind in ENDINGS, kind
                await self._restart(host, step)

    async def _wait_until(self, at_s: float) -> None:
        await asyncio.sleep(self._round_began_at + at_s - time.monotonic())

    async def _run_script(self, host: str, step: Step) -> None:
        await self._wait_until(step.at_s - SCRIPT_LOADING_S)
        async with self._host_locks[host]:
            if self._plan.seed_hosts:
                self._arena.move(self._hosts[host])
            await self._load(host)
            await self._wait_until(step.at_s)
            await self._hosts[host].proxy.listen()
            await self._finish(host, "run_script")

    async def _restart(self, host: str, step: Step, drain_command: str = "drain") -> None:
        self._serving.remove(host)
        since, process = time.monotonic(), self._hosts[host]
        if step.kind == "kill":
            await process.stop()
        else:
            await self._finish(host, drain_command if step.kind == "drain" else "terminate")
        self._record(records.Fault(step.kind, since, self._names[host]))
        if step.new_port:
            self._arena.move(process)
        await self._load(host)
        await self._wait_until(step.at_s + step.lasting_s)
        await self._serve(host)

    async def _pause(self, host: str, lasting_s: float) -> None:
        since, name = time.monotonic(), self._names[host]
        async with self._stopped(self._hosts[host]):
            await asyncio.sleep(lasting_s)
        self._record(records.Fault("pause", since, name))

    async def _stutter(self, host: str, lasting_s: float) -> None:
        """Leave a service only a share of a core. A control group would need root."""
        since, name = time.monotonic(), self._names[host]
        while host in self._serving and time.monotonic() < since + lasting_s:
            async with self._stopped(self._hosts[host]):
                await asyncio.sleep(STUTTER_S * (1 - STUTTER_CORES))
            await asyncio.sleep(STUTTER_S * STUTTER_CORES)
        self._record(records.Fault("stutter", since, name))

    @asynccontextmanager
    async def _stopped(self, process: Process) -> AsyncIterator[None]:
        """Stop a process. It continues when the last of overlapping blocks ends."""
        pid = process.pid
        self._pauses[pid] += 1
        with suppress(ProcessLookupError):  # it has just exited
            process.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._pauses[pid] -= 1
            if not self._pauses[pid] and process.running and process.pid == pid:
                with suppress(ProcessLookupError):
                    process.signal(signal.SIGCONT)

    async def _break_network(self, step: Step) -> None:
        since = time.monotonic()
        if step.kind == "reset":
            await self._arena.reset(*step.who)
        elif step.kind == "half_close":
            self._arena.half_close(*step.who)
        else:
            handle = await self._arena.impose(step.rules)
            await asyncio.sleep(step.lasting_s)
            await self._arena.lift(handle)
        self._record(records.Fault(step.kind, since, ways=_blocked_ways(step)))

    async def _disconnect_briefly(self, host: str, step: Step) -> None:
        since = time.monotonic()
        outage = self._without_peers(step) if self._plan.seed_hosts else self._without_broker(host)
        async with outage:
            await asyncio.sleep(since + step.lasting_s - time.monotonic())
        self._record(records.Fault("outage", since, ways=_blocked_ways(step)))
        if step.kind == "outage_and_drain" and host in self._serving:
            drain = replace(step, kind="drain", lasting_s=step.lasting_s + RESTART_MIN_S)
            await self._restart(host, drain, "drain_after_reconnect")

    @asynccontextmanager
    async def _without_broker(self, host: str) -> AsyncIterator[None]:
        """Break the connections of a host to all servers, and refuse new ones."""
        first = self._hosts[host].proxy
        proxies = (first, *first.others)
        async with self._host_locks[host]:
            for proxy in proxies:
                await proxy.refuse()
            await first.reset()
            yield
            for proxy in proxies:
                await proxy.listen()

    @asynccontextmanager
    async def _without_peers(self, step: Step) -> AsyncIterator[None]:
        """Break the connections of a host, and block new ones: a refusal would mean its death."""
        (host,) = step.who
        handle = await self._arena.impose(step.rules)
        for other in self._hosts:
            if other != host:
                await self._arena.reset(host, other)
        yield
        await self._arena.lift(handle)

    async def _break_broker(self, step: Step) -> None:
        since, broker = time.monotonic(), self._arena.broker
        if step.kind == "broker_pause":
            broker.process.send_signal(signal.SIGSTOP)
            await self._wait_until(step.at_s + step.lasting_s)
            broker.process.send_signal(signal.SIGCONT)
        else:
            broker.kill()
            await self._wait_until(step.at_s + step.lasting_s)
            await asyncio.to_thread(broker.start)
        self._record(records.Fault(step.kind, since))

    async def _fail_over(self, step: Step) -> None:
        """The fault ends with the promotion. The old primary returns, and may not know of that."""
        setup = self._arena.broker
        await asyncio.to_thread(setup.settle)
        since, old = time.monotonic(), setup.primary
        if step.kind == "primary_pause":
            old.process.send_signal(signal.SIGSTOP)
        else:
            await asyncio.to_thread(
                setup.fail_over if step.kind == "failover" else setup.kill_primary
            )
        await asyncio.to_thread(setup.wait_for_promotion)
        self._record(records.Fault(step.kind, since))
        await self._wait_until(step.at_s + step.lasting_s)
        if step.kind == "primary_pause":
            old.process.send_signal(signal.SIGCONT)
        elif step.kind == "primary_kill":
            await asyncio.to_thread(old.start)

    # ---------------------------------------------------------------- processes

    async def _load(self, host: str) -> None:
        """Start the next process of a host. It creates its node, but does not start it yet."""
        self._names[host] = f"{host}-{next(self._serials[host])}"
        plan, process, name = self._plan, self._hosts[host], self._names[host]
        process.patience_s = PATIENCE_S
        process.errors.close()
        process.errors = (self._directory / f"{name}.stderr").open("a+b")
        await process.start(
            [self._hosts[seed_host].endpoint for seed_host in plan.seed_hosts],
            directory=str(self._directory),
            process=name,
            host=host,
            seed=plan.seed,
            bugs=plan.bugs,
            is_asyncio=Random(f"{plan.seed} {name}").random() < 0.5,
            secret=SECRET if plan.has_secret else None,
        )

    async def _serve(self, host: str) -> None:
        await self._hosts[host].proxy.listen()
        self._serving.add(host)
        await self._ask(host, "serve")

    async def _finish(self, host: str, last_command: str) -> None:
        """Send the last command, and record a process that does not then end as it should."""
        process = self._hosts[host]
        by_signal = last_command == "terminate"
        try:
            with suppress(Gone):  # its exit code shows whether that was expected
                await process.ask(last_command)
            await process.proxy.refuse()  # as the closed node does, while its process still runs
            await (process.expect_end_by(signal.SIGTERM) if by_signal else process.close())
        except AssertionError as error:
            self._record(records.Crashed(self._names[host], f"{last_command}: {error}"))
        except TimeoutError:
            await self._record_hang(host, last_command)
        await process.stop()

    async def _ask(self, host: str, command: str, **arguments: object) -> None:
        """Send a command, and record a service that has crashed or hangs."""
        name = self._names[host]
        try:
            await self._hosts[host].ask(command, **arguments)
        except (Gone, ValueError) as error:  # the latter: `stop` has closed stderr
            if host in self._serving and name == self._names[host]:
                self._record(records.Crashed(name, f"{command}: {error!r}"))
        except TimeoutError:
            await self._record_hang(host, command)

    async def _ask_all(self, command: str) -> None:
        await asyncio.gather(*[self._ask(host, command) for host in sorted(self._serving)])

    async def _record_hang(self, host: str, command: str) -> None:
        """End the process by a signal on which it prints the stacks of its threads."""
        process = self._hosts[host]
        process.signal(signal.SIGABRT)
        with suppress(AssertionError, TimeoutError):
            await process.expect_end_by(signal.SIGABRT)
        self._record(records.Crashed(self._names[host], f"hangs in {command}; see its .stderr"))


def _blocked_ways(step: Step) -> list[list[str]]:
    return [list(way) for way in sorted(step.rules.drop | step.rules.reject)]
