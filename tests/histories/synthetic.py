"""Builds histories without running anything, to test the judge."""

from collections.abc import Iterable
from itertools import count
from typing import Final

from tests.histories import records
from tests.histories.judge import judge
from tests.histories.records import DRIVER, Record, Records
from tests.histories.settings import ALL, HOSTS, JOBS, KEYS, RPC

INBOX: Final = 0
"""The number of each service's first subscription."""


class Builder:
    """Five services that have just ended their first round. Each call happens after the last.

    The name of a process, such as `h1`, is also its node id. The host `h0` has the seed.
    """

    def __init__(self, transport: str = "mesh") -> None:
        self.records: Records = {}
        self.serving: list[str] = []
        self._clock = count()
        self._numbers = count(10)
        seed_hosts = ["h0"] if transport == "mesh" else []
        self.add(DRIVER, records.RunBegan(transport, 0, seed_hosts))
        for host in HOSTS:
            self.serve(host)
        for host in HOSTS:
            self.add(host, *[records.Event("PeerUp", peer) for peer in HOSTS if peer != host])
        self.end_round()

    def now(self) -> int:
        return next(self._clock)

    def add(self, process: str, *new: Record) -> None:
        for record in new:
            record.at = self.now()
            self.records.setdefault(process, []).append(record)

    def broken_rules(self) -> set[str]:
        """End the round, and judge the history."""
        self.end_round()
        return {*judge(self.records).violations}

    # ---------------------------------------------------------------- processes and faults

    def start(self, process: str) -> None:
        self.add(process, records.Started(self.now(), process, host=process.partition("-")[0]))

    def serve(self, process: str) -> None:
        self.start(process)
        self.add(process, records.Subscribed(INBOX, [ALL, RPC]))
        self.add(process, *[records.JoinedGroup(INBOX, channel) for channel in (JOBS, KEYS)])
        self.serving.append(process)

    def restart(self, process: str, how: str) -> None:
        """End a service by `kill`, `drain` or `terminate`, and start its successor."""
        since = self.now()
        if how != "kill":
            self.add(process, records.Closing(by_signal=how == "terminate"))
        self.add(DRIVER, records.Fault(how, since, process))
        self.serving.remove(process)
        self.serve(f"{process}-next")

    def fault(self, name: str, process: str = "", way: Iterable[str] = ()) -> None:
        self.add(DRIVER, records.Fault(name, self.now(), process, [[*way]] if way else []))

    def close(self, process: str, warning: str = "") -> None:
        self.add(process, records.Closing())
        if warning:
            self.add(process, records.Logged(30, warning))

    def end_round(self) -> None:
        for process in self.serving:
            self.add(process, records.View({}, sorted(self.serving), process == self.serving[0]))
        self.add(DRIVER, records.RoundEnded())

    # ---------------------------------------------------------------- messages

    def call(self, process: str, operation: str, called: dict | None = None, **returned) -> int:
        number = next(self._numbers)
        self.add(process, records.Called(number, operation, **(called or {})))
        self.add(process, records.Returned(number, **returned))
        return number

    def receive(self, process: str, origin: str, number: int, **details) -> None:
        self.add(process, records.Received(INBOX, origin, number, **details))

    def gap(self, process: str, subscription: int = INBOX) -> None:
        self.add(process, records.GapSignalled(subscription))

    def broadcast(self, sender: str, *, lost_at: str = "", is_known: bool = True) -> int:
        """Without `is_known`, the receipt does not name the service that lacks the message."""
        owners = {each: "queued" for each in self.serving if is_known or each != lost_at}
        number = self.call(sender, "broadcast", {"target": ALL}, owners=owners)
        for process in self.serving:
            if process != lost_at:
                self.receive(process, sender, number)
        return number

    def job(self, sender: str, worker: str = "h2", *, key: int | None = None) -> int:
        """Publish a job for a known group. It has not run yet."""
        called = {"target": JOBS if key is None else KEYS, "key": key}
        return self.call(sender, "job", called, owners={worker: "queued"}, is_kept=True)
