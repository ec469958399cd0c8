"""Carries out a plan on real processes. Over TCP, they use the proxies of `tests.chaos`."""

import asyncio
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from tests.chaos.arena import Arena
from tests.chaos.schedule import Step
from tests.histories import records
from tests.histories.arenas import create_arena
from tests.histories.local import LocalCluster
from tests.histories.plan import FAILOVERS, RESTART_MIN_S, Plan
from tests.histories.settings import (
    BROKERS,
    HOSTS,
    RECONNECT_S,
    RESUME_S,
    SCRIPTS,
    SETTLE_S,
    THROTTLED_CORES,
    THROTTLED_SHARE,
    UPLINK,
)
from tests.support.processes.cluster import Gone, Process, cpu_s, until

PATIENCE_S: Final = 60.0
"""For the answer to a command, which may have to outlast a pause."""
CATCH_UP_S: Final = 120.0
AGREEMENT_S: Final = 20.0
"""Counted from the end of all backlogs."""
THROTTLE_PERIOD_S: Final = 0.1
SCRIPT_LOADING_S: Final = 4.0
SIGTERM_SHARE: Final = 0.4
"""Of the plain drains: those that `SIGTERM` replaces. Their `Fault` is still named `drain`."""
SECRET: Final = "a secret for this test only"


def run_plan(plan: Plan, directory: Path) -> None:
    """Write the records and logs of all processes to `directory`."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each process would compile the package

    async def run() -> None:
        arena = create_arena(plan)
        arena.module = "tests.histories.workload"
        async with arena:
            await _Driver(plan, arena, directory, journal).run()
            if plan.transport in BROKERS:
                (directory / "broker.log").write_text(arena.broker.log())

    with closing(records.Journal(directory, records.DRIVER)) as journal, _note_other_load(journal):
        asyncio.run(run())


@contextmanager
def _note_other_load(journal: records.Journal) -> Iterator[None]:
    """A process that lacks CPU still wakes up in time, so `Stalled` does not show such load."""
    began_at, before_s = time.monotonic(), _cpu_of_others_s()
    yield
    journal.add(records.OtherLoad((_cpu_of_others_s() - before_s) / (time.monotonic() - began_at)))


def _cpu_of_others_s() -> float:
    """Return the CPU time of all but this process and its ended children; 0 except on Linux."""
    if sys.platform != "linux":
        return 0.0
    _label, user, nice, system, *_ = Path("/proc/stat").read_text().split()
    machine_s = (int(user) + int(nice) + int(system)) / os.sysconf("SC_CLK_TCK")
    own = os.times()
    return machine_s - (own.user + own.system + own.children_user + own.children_system)


class _Driver:
    def __init__(
        self, plan: Plan, arena: Arena | LocalCluster, directory: Path, journal: records.Journal
    ) -> None:
        self._plan, self._arena, self._directory = plan, arena, directory
        self._record = journal.add
        self._hosts = arena.processes
        self._hosts.update({host: arena.make(host) for host in HOSTS + SCRIPTS})
        self._serials = {host: count() for host in HOSTS}
        self._names: dict[str, str] = {}
        """The name of the last process of each host."""
        self._serving: set[str] = set()
        """The hosts whose service has started, and is not about to end."""
        self._pauses: Counter[int] = Counter()
        self._throttled_name = ""
        """The last service of the throttled host. The next one loads at full speed."""
        self._throttled_cores = THROTTLED_CORES
        self._broker_lock = asyncio.Lock()
        self._outage_locks = {host: asyncio.Lock() for host in HOSTS}
        self._began_at = 0.0

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            throttle = tasks.create_task(self._throttle())
            measuring = tasks.create_task(self._measure_other_services())
            await self._run_steps()
            await self._end_run()
            throttle.cancel()
            measuring.cancel()

    async def _run_steps(self) -> None:
        plan = self._plan
        await asyncio.gather(*map(self._load, HOSTS))
        self._began_at = time.monotonic() + RESTART_MIN_S
        began = records.RunBegan(
            plan.transport, plan.seed, [*plan.seed_hosts], plan.round_trip_s, at=self._began_at
        )
        self._record(began)
        async with asyncio.TaskGroup() as tasks:
            for step in plan.steps:
                tasks.create_task(self._perform(step))
        # The workload continues without faults: later messages reveal the loss of earlier ones.
        await asyncio.sleep(SETTLE_S)

    async def _end_run(self) -> None:
        await self._ask_all("stop_working")
        with suppress(AssertionError):  # the judge reports what has not arrived
            await until(self._has_no_backlog, timeout=CATCH_UP_S, poll_s=1)
        with suppress(AssertionError):  # the judge reports how the views differ
            await until(self._views_agree, timeout=AGREEMENT_S, poll_s=1)
        await self._ask_all("report")
        self._record(records.RunEnded())
        # The jobs of a node that has ended without a goodbye move only after `resume_s`.
        await asyncio.sleep(RESUME_S + 2 * RECONNECT_S - SETTLE_S)
        await asyncio.gather(*[self._finish(host, "drain") for host in HOSTS])
        await self._recover_jobs((*self._plan.seed_hosts, *HOSTS)[0])

    async def _recover_jobs(self, host: str) -> None:
        await self._load(host)
        await self._hosts[host].proxy.listen()
        await self._finish(host, "recover_jobs")

    async def _has_no_backlog(self) -> bool:
        return False not in await self._ask_all("catch_up")

    async def _views_agree(self) -> bool:
        views = await self._ask_all("report")
        if None in views:
            return True  # a service has crashed, so waiting would not help
        lists = [(view["online"], view["sharded_members"]) for view in views]
        return lists.count(lists[0]) == len(lists) and sum(view["leads"] for view in views) == 1

    async def _measure_other_services(self) -> None:
        """Raise the limit of the throttled service to its share of what they use."""
        while self._plan.throttled_host and sys.platform == "linux":
            before_s = self._cpu_s_of_other_services()
            began_at = time.monotonic()
            await asyncio.sleep(2)
            after_s = self._cpu_s_of_other_services()
            if used_s := [after_s[pid] - before_s[pid] for pid in after_s.keys() & before_s]:
                cores = median(used_s) / (time.monotonic() - began_at)
                self._throttled_cores = max(THROTTLED_CORES, THROTTLED_SHARE * cores)

    def _cpu_s_of_other_services(self) -> dict[int, float]:
        by_pid = {}
        for host in self._serving - {self._plan.throttled_host}:
            with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                by_pid[self._hosts[host].pid] = cpu_s(self._hosts[host].pid)
        return by_pid

    async def _throttle(self) -> None:
        """Stop and continue the service of the throttled host. A cgroup would need root."""
        host = self._plan.throttled_host
        while host:
            process = self._hosts[host]
            cores = self._throttled_cores
            continued_at = time.monotonic()
            await asyncio.sleep(THROTTLE_PERIOD_S * cores)
            if self._names.get(host) != self._throttled_name or not process.running:
                continue
            # The proxies share this loop, so the process may have run for longer than planned.
            period_s = (time.monotonic() - continued_at) / cores
            async with self._stopped(process):
                await asyncio.sleep(min(period_s, 2 * THROTTLE_PERIOD_S) * (1 - cores))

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

    # ---------------------------------------------------------------- steps

    async def _perform(self, step: Step) -> None:
        host = step.who[0]
        if step.kind == "script":
            await self._wait_until(step.at_s - SCRIPT_LOADING_S)
            await self._load(host)
        await self._wait_until(step.at_s)
        match step.kind:
            case "start":
                await self._serve(host)
            case "script":
                await self._hosts[host].proxy.listen()
                node_ids = [self._hosts[each].id for each in sorted(self._serving)]
                await self._finish(host, "run_script", node_ids=node_ids)
            case "flood" | "end_meetings" if host in self._serving:
                await self._ask(host, step.kind)
            case "send_work" if host in self._serving:
                await self._ask(host, step.kind, to=step.who[1], lasting_s=step.lasting_s)
            case "short_outage" | "short_outage_and_drain" if host in self._serving:
                await self._disconnect_briefly(host, step)
            case "kill" | "drain" if host in self._serving:
                await self._restart(host, step)
            case "pause" if host in self._serving:
                await self._pause_service(host, step.lasting_s)
            case "delete_directory":
                self._record(records.DirectoryDeleted())
                self._arena.delete_directory()
            case "cut" | "reset":
                await self._break_network(step)
            case "broker_pause" | "broker_restart":
                async with self._broker_lock:
                    await self._break_broker(step)
            case kind if kind in FAILOVERS and not self._broker_lock.locked():
                async with self._broker_lock:
                    await self._fail_over(step)

    async def _wait_until(self, at_s: float) -> None:
        await asyncio.sleep(self._began_at + at_s - time.monotonic())

    async def _restart(self, host: str, step: Step, drain_command: str = "drain") -> None:
        self._serving.remove(host)
        since, process = time.monotonic(), self._hosts[host]
        is_by_signal = Random(f"{self._plan.seed} {self._names[host]} end").random() < SIGTERM_SHARE
        if step.kind == "drain" and drain_command == "drain" and is_by_signal:
            await self._terminate(host)
        elif step.kind == "drain":
            await self._finish(host, drain_command)
        else:
            await process.stop()
        self._record(records.Fault(step.kind, since, self._names[host]))
        if step.new_port:
            self._arena.move(process)
        await self._load(host)
        await self._wait_until(step.at_s + step.lasting_s)
        await self._serve(host)

    async def _pause_service(self, host: str, lasting_s: float) -> None:
        since, name = time.monotonic(), self._names[host]
        async with self._stopped(self._hosts[host]):
            await asyncio.sleep(lasting_s)
        self._record(records.Fault("pause", since, name))

    async def _break_network(self, step: Step) -> None:
        since, ways = time.monotonic(), sorted(step.rules.drop)
        if step.kind == "reset":
            await self._arena.reset(*step.who)
            ways = [step.who] if self._plan.seed_hosts else [(host, UPLINK) for host in step.who]
        else:
            handle = await self._arena.impose(step.rules)
            await asyncio.sleep(step.lasting_s)
            await self._arena.lift(handle)
        self._record(records.Fault(step.kind, since, ways=[list(way) for way in ways]))

    async def _disconnect_briefly(self, host: str, step: Step) -> None:
        since = time.monotonic()
        outage = self._without_peers(step) if self._plan.seed_hosts else self._without_broker(host)
        async with outage:
            await asyncio.sleep(since + step.lasting_s - time.monotonic())
        ways = [list(way) for way in sorted(step.rules.drop)]
        self._record(records.Fault("short_outage", since, ways=ways, host=host))
        if step.kind == "short_outage_and_drain" and host in self._serving:
            drain = replace(step, kind="drain", lasting_s=step.lasting_s + RESTART_MIN_S)
            await self._restart(host, drain, "drain_after_reconnect")

    @asynccontextmanager
    async def _without_broker(self, host: str) -> AsyncIterator[None]:
        """Break the connections of a host to all servers, and refuse new ones."""
        first = self._hosts[host].proxy
        proxies = (first, *first.others)
        async with self._outage_locks[host]:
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
        plan, process = self._plan, self._hosts[host]
        name = self._names[host] = f"{host}-{next(self._serials[host])}" if host in HOSTS else host
        process.errors.close()
        process.errors = (self._directory / f"{name}.stderr").open("a+b")
        await process.start(
            [self._hosts[seed_host].endpoint for seed_host in plan.seed_hosts],
            directory=str(self._directory),
            process=name,
            host=host,
            seed=plan.seed,
            bug=plan.bug,
            round_trip_s=plan.round_trip_s,
            is_asyncio=Random(f"{plan.seed} {name}").random() < 0.5,
            secret=SECRET if plan.has_secret else None,
        )

    async def _serve(self, host: str) -> None:
        await self._hosts[host].proxy.listen()
        self._serving.add(host)
        if host == self._plan.throttled_host:
            self._throttled_name = self._names[host]
            self._record(records.Throttled(self._throttled_name))
        await self._ask(host, "serve")

    async def _finish(self, host: str, last_command: str, **arguments: object) -> None:
        """Send the last command, and record a process that does not then exit cleanly."""
        process = self._hosts[host]
        try:
            await process.ask(last_command, patience_s=PATIENCE_S, **arguments)
            await process.proxy.refuse()  # as the closed node does, while its process still runs
            await process.close()
        except (AssertionError, TimeoutError) as error:
            self._record(records.Crashed(self._names[host], str(error) or "it does not exit"))
        await process.stop()

    async def _terminate(self, host: str) -> None:
        """Have the process get an unhandled `SIGTERM`, and record it if it then ends otherwise."""
        process = self._hosts[host]
        try:
            with suppress(Gone):
                await process.ask("terminate", patience_s=PATIENCE_S)
            await process.proxy.refuse()
            await process.expect_end_by(signal.SIGTERM)
        except (AssertionError, TimeoutError) as error:
            self._record(records.Crashed(self._names[host], f"SIGTERM: {error!r}"))
        await process.stop()

    async def _ask(self, host: str, command: str, **arguments: object) -> dict | None:
        """Return the answer, or None if the process has ended or hangs."""
        name = self._names[host]
        try:
            return await self._hosts[host].ask(command, patience_s=PATIENCE_S, **arguments)
        except (Gone, TimeoutError, ValueError) as error:  # the last: `stop` has closed stderr
            if host in self._serving and name == self._names[host]:
                self._record(records.Crashed(name, f"{command}: {error!r}"))
            return None

    async def _ask_all(self, command: str) -> list[dict | None]:
        return await asyncio.gather(*[self._ask(host, command) for host in HOSTS])
