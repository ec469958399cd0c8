"""The fleet, as its first lines say to start it: it survives the leader and another worker."""

import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.forking import python
from tests.support.nodes import wait_until
from tests.support.processes.cluster import ROOT, STRICT, without_losses

pytestmark = [pytest.mark.net, pytest.mark.slow]

CUSTOMERS = 20


class Fleet:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, *arguments: str) -> None:
        name, command = arguments[-1], [*python(*STRICT), "examples/fleet.py", *arguments]
        path = self.directory / name
        with path.open("w") as out, path.with_suffix(".err").open("w") as err:
            self.processes[name] = subprocess.Popen(command, cwd=ROOT, stdout=out, stderr=err)

    def output(self, name: str) -> str:
        return (self.directory / name).read_text()

    def until(self, holds: Callable[[], object]) -> None:
        def outputs() -> str:
            return "\n".join(f"{x.name}: {x.read_text()[-900:]}" for x in self.directory.iterdir())

        wait_until(holds, timeout=60, why=outputs)

    def leader(self, workers: set[str]) -> str:
        """Return the only leader, once it has reported on exactly these workers."""
        report = "(?m)^items:" + "".join(rf" {name}=\d+" for name in sorted(workers)) + "$"
        self.until(lambda: any(re.search(report, self.output(name)) for name in workers))
        (leader,) = [name for name in workers if "leading" in self.output(name)]
        return leader

    def owners(self) -> dict[str, str]:
        """Return who books the next order of each customer."""
        start = len(self.output("orders"))

        def booked() -> dict[str, str]:
            return dict(re.findall(r"\n(\S+) booked by (\w+)(?=\n)", self.output("orders")[start:]))

        self.until(lambda: len(booked()) == CUSTOMERS)
        return booked()


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    made = Fleet(tmp_path)
    yield made
    for process in made.processes.values():
        process.kill()
        process.wait()


def test_fleet_survives_its_leader_and_another_worker(fleet: Fleet) -> None:
    workers = {"ann", "bob", "cat"}
    for name in workers:
        fleet.start("work", name)
    leader = fleet.leader(workers)
    fleet.start("orders")
    owners = fleet.owners()
    assert {*owners.values()} == workers
    for kill_leader in (True, False):
        victim = leader if kill_leader else min(workers - {leader})
        fleet.processes[victim].kill()
        fleet.processes[victim].wait()
        workers.remove(victim)
        before, owners, leader = owners, fleet.owners(), fleet.leader(workers)
        assert {*owners.values()} == workers
        assert all(owners[key] == owner for key, owner in before.items() if owner != victim)
    assert fleet.output(leader).count("leading") == 1
    assert "rejected: an order needs a customer and at least one item" in fleet.output("orders")
    for name in ("orders", leader):
        fleet.processes[name].send_signal(signal.SIGINT)
        assert fleet.processes[name].wait(60) == 0
        assert without_losses(fleet.output(f"{name}.err")) == ""
