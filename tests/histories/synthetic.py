"""Builds histories without running anything, to test the judge."""

import logging
from collections.abc import Iterable
from itertools import count, product
from math import inf
from typing import Final

from tests.histories import records
from tests.histories.records import DRIVER, Record, Records
from tests.histories.settings import (
    ALL,
    DUTY,
    FEEDS,
    HOSTS,
    JOBS,
    KEYS,
    NEWS,
    POOLS,
    RPC,
    SCOPES,
    SHIFTS,
    STEADY_HOSTS,
    TASKS,
    UPLINK,
    meeting,
    scope_name,
)

END_S: Final = 100.0
INBOX, SHARDED_INBOX, SLOW_READER = 0, 1, 2
"""The numbers of the subscriptions."""
SHIFT: Final = SHIFTS[0]
GUESTS: Final = dict(zip(SCOPES, count(3)))
POOL: Final = next(iter(POOLS))
POOL_WORKER: Final = 6
"""The number of the subscription with `prefetch=0` that each of `STEADY_HOSTS` has."""
FEED: Final = FEEDS[0]
FEED_READER: Final = 8
"""The number of the subscription of `h2` that paces."""


class Builder:
    """Five idle services. Each name, such as `h1`, is also the host and the node id."""

    def __init__(self, round_trip_s: float = 0.0, transport: str = "mesh") -> None:
        seed_hosts = ["h0"] if transport == "mesh" else []
        began = records.RunBegan(transport, 0, seed_hosts, round_trip_s, at=0.0)
        self._records: Records = {DRIVER: [began]}
        self._numbers = count(10)
        for host in HOSTS:
            self.start(host, at=0.0)
            self.add(
                host,
                records.Subscribed(INBOX, 0.1, [ALL, RPC], at=0.2),
                records.Subscribed(SHARDED_INBOX, 0.1, [NEWS], at=0.2),
                *[records.JoinedGroup(INBOX, channel, at=0.2) for channel in (JOBS, KEYS)],
                records.JoinedGroup(SHARDED_INBOX, TASKS[host], at=0.2),
                *[
                    records.Subscribed(
                        number, 0.1, [meeting(scope, "script0")], is_guest=True, at=0.2
                    )
                    for scope, number in GUESTS.items()
                ],
                *[records.Event("PeerUp", peer, at=0.1) for peer in HOSTS if peer != host],
                records.Watched(True, {}, at=0.3),
                records.FinalView({}, list(HOSTS), leads=host == "h0", at=END_S - 1),
                records.Closing(waited_for_reader=1, at=END_S + 1),
            )
        for host in STEADY_HOSTS:
            self.add(
                host,
                records.JoinedGroup(INBOX, SHIFT, at=0.2),
                records.Subscribed(POOL_WORKER, 0.1, [POOLS[POOL]], prefetch=0, at=0.2),
                records.JoinedGroup(POOL_WORKER, POOL, at=0.2),
            )
        self.add("h2", records.Subscribed(FEED_READER, 0.1, [FEED], at=0.2))
        self.add(DRIVER, records.RunEnded(at=END_S))

    def build(self) -> Records:
        return {name: sorted(own, key=lambda each: each.at) for name, own in self._records.items()}

    def add(self, process: str, *new: Record) -> None:
        self._records.setdefault(process, []).extend(new)

    def start(self, process: str, at: float) -> None:
        self.add(process, records.Started(at, process, process, True, at=at + 0.01))

    def pause(self, process: str, since: float, until: float) -> None:
        self.add(DRIVER, records.Fault("pause", since, process, at=until))

    def throttle(self, process: str) -> None:
        self.add(DRIVER, records.Throttled(process, at=0.0))

    def lag(self, process: str, since: float, until: float) -> None:
        """Add a broadcast of `h4` that this process alone reads only at `until`."""
        number = self.send("h4", ALL, since, lost_at=[process])
        self.add(process, records.Received(INBOX, "h4", number, at=until))

    def starve(self, since: float, lag_s: float) -> None:
        """Add a broadcast of each service that all read late."""
        for host in HOSTS:
            self.send(host, ALL, since, delay_s=lag_s)

    def add_traffic(self, lagging: str = "", until: float = 0) -> None:
        """Let each service broadcast once a second, as in a real run. Call this after the faults.

        The host `lagging` reads nothing from 10 s to `until`.
        """
        faults = [x for x in self._records[DRIVER] if isinstance(x, records.Fault)]
        ends_at = {x.process: x.since for x in faults if x.name in ("kill", "drain")}
        pauses = [(x.process, x.since, x.at) for x in faults if x.name == "pause"]

        def runs_at(host: str, at: float, stops: list[tuple]) -> float:
            return max([at, *[end for name, start, end in stops if name == host and start <= at]])

        for sender, second in product(HOSTS, range(1, int(END_S))):
            at = second + 0.25
            if runs_at(sender, at, pauses) == at < ends_at.get(sender, inf):
                number = self.call(sender, "broadcast", at, {"target": ALL})
                for host in HOSTS:
                    read_at = runs_at(host, at, [*pauses, (lagging, 10, until)]) + 0.01
                    if read_at < min(ends_at.get(host, inf), ends_at.get(sender, inf)):
                        self.add(host, records.Received(INBOX, sender, number, at=read_at))

    def short_outage(self, host: str, since: float, until: float) -> None:
        ways = [[host, UPLINK], [UPLINK, host]]
        self.add(DRIVER, records.Fault("short_outage", since, ways=ways, host=host, at=until))

    def kill(self, process: str, at: float) -> None:
        self._end(process, at)
        self.add(DRIVER, records.Fault("kill", at, process, at=at + 0.05))

    def drain(self, process: str, at: float, *, by_signal: bool = False) -> None:
        self._end(process, at)
        self.add(process, records.Closing(by_signal, at=at))
        self.add(DRIVER, records.Fault("drain", at, process, at=at + 0.5))

    def _end(self, process: str, at: float) -> None:
        self._records[process] = [each for each in self._records[process] if each.at < at]

    def call(
        self, process: str, operation: str, at: float, called: dict | None = None, **returned
    ) -> int:
        number = next(self._numbers)
        self.add(
            process,
            records.Called(number, operation, 10, at=at, **(called or {})),
            records.Returned(number, at=at + 0.001, **returned),
        )
        return number

    def send(
        self,
        process: str,
        channel: str,
        at: float,
        *,
        to: Iterable[str] = HOSTS,
        lost_at: Iterable[str] = (),
        delay_s: float = 0.01,
        size_bytes: int = 0,
        key: int | None = None,
    ) -> int:
        """Add a broadcast or job. The receipt names `to`, except in a script."""
        operation = "broadcast" if channel in (ALL, NEWS) else "job"
        owners = dict.fromkeys(to, "queued") if process in HOSTS else {}
        called = {"target": channel, "size_bytes": size_bytes, "key": key}
        number = self.call(process, operation, at, called, owners=owners)
        inbox = INBOX if channel in (ALL, JOBS, KEYS, SHIFT) else SHARDED_INBOX
        for receiver in sorted({*to} - {*lost_at}):
            self.add(receiver, records.Received(inbox, process, number, at=at + delay_s))
        return number

    def send_to_pool(
        self,
        process: str,
        at: float,
        read_at: float | None = None,
        queued: int = 0,
        size_bytes: int = 0,
    ) -> None:
        """Add a job that waits. Its receipt names `h0`, and `h1` reads it, if anybody does."""
        called = {"target": POOL, "size_bytes": size_bytes}
        number = self.call(process, "job", at, called, owners={"h0": "queued"})
        if read_at is not None:
            received = records.Received(POOL_WORKER, process, number, queued=queued, at=read_at)
            self.add("h1", received)

    def send_to_feed(self, at: float, read_at: float | None, waits_s: float = 0.001) -> None:
        """Add a broadcast of `h1` for the reader that paces."""
        number = next(self._numbers)
        self.add(
            "h1",
            records.Called(number, "broadcast", 10, FEED, at=at),
            records.Returned(number, owners={"h2": "queued"}, at=at + waits_s),
        )
        if read_at is not None:
            self.add("h2", records.Received(FEED_READER, "h1", number, at=read_at))

    def work_shift(self, process: str, since: float, until: float) -> int:
        """Add a temporary worker, and return the number of its subscription."""
        number = next(self._numbers)
        self.add(
            process,
            records.Subscribed(number, since, [], is_temporary=True, at=since),
            records.JoinedGroup(number, SHIFT, at=since),
            records.Unsubscribing(number, at=until),
        )
        return number

    def warn(self, process: str, text: str, at: float, kind: str = "") -> None:
        self.add(process, records.Logged(logging.WARNING, text, kind, at=at))

    def invite(self, process: str, channel: str, owner: str, at: float) -> None:
        self.call(process, "invite", at, {"target": channel, "node_ids": [owner]})

    def send_to_guests(self, process: str, channel: str, at: float, to: Iterable[str]) -> None:
        number = self.call(process, "broadcast", at, {"target": channel})
        for owner in to:
            guest = GUESTS[scope_name(channel)]
            self.add(owner, records.Received(guest, process, number, at=at + 0.01))

    def leave(self, process: str, channel: str, owner: str, at: float, **returned) -> None:
        self.call(process, "leave", at, {"target": channel, "node_ids": [owner]}, **returned)

    def exit(self, owner: str, channel: str, at: float) -> None:
        self.add(owner, records.Exited(GUESTS[scope_name(channel)], channel, at=at))

    def send_token(self, process: str, at: float, listed: dict[str, bool], read_at: float) -> None:
        """Replace the member `old` by `new`, and publish the token. `h2` then lists `listed`."""
        self.add(process, records.TokenCreated("token", DUTY, at, ["new"], ["old"], at=at))
        number = self.call(process, "broadcast", at, {"target": ALL, "token": "token"})
        for host in HOSTS:
            seen = listed if host == "h2" else None
            self.add(host, records.Received(INBOX, process, number, listed=seen, at=read_at))


def healthy_history() -> Records:
    """Return a history that obeys all rules, with a place for each kind of damage."""
    builder = Builder()
    builder.start("script0", at=20.0)
    builder.send("script0", ALL, 20.1)
    builder.add("script0", records.Closing(at=20.2))
    builder.send_token("h3", 22.0, {"new": True}, read_at=22.01)
    _add_meeting(builder, meeting("sharded", "h1"), at=24.0)
    _add_meeting(builder, meeting("default", "h1"), at=26.0)
    builder.send("h1", JOBS, 30.0, to=["h2"])
    broadcasts = [builder.send("h1", ALL, at) for at in (31.0, 32.0, 33.0)]
    builder.add(
        "h3",
        records.Subscribed(SLOW_READER, 30.0, [ALL], is_slow=True, at=30.1),
        records.GapSignalled(SLOW_READER, at=33.4),
        records.Received(SLOW_READER, "h1", broadcasts[-1], at=33.5),
    )
    builder.send("h1", NEWS, 40.0)
    builder.send("h1", TASKS["h4"], 41.0, to=["h4"])
    builder.call("h1", "list", 42.0, {"target": NEWS}, members=list(HOSTS))
    builder.call("h1", "token", 43.0)
    builder.call("h1", "met", 44.0)
    builder.call("h1", "members", 44.1, members=[f"{host}.inbox" for host in HOSTS])
    builder.send("h1", KEYS, 45.0, to=["h2"], key=7)
    builder.send("h3", KEYS, 46.0, to=["h2"], key=7)
    _add_moved_job(builder, at=47.0)
    builder.send_to_pool("h3", 48.0, read_at=48.2)
    builder.call("h3", "flush", 49.0)
    _add_request(builder, at=50.0)
    _add_stream(builder, at=60.0)
    for at in (70.0, 71.0, 72.0):
        builder.send_to_feed(at, read_at=at + 0.5)
    for host in HOSTS:  # these prove that all earlier messages were due
        for at in (52.0, 53.0, 54.0, 55.0):
            builder.send(host, NEWS, at)
    return builder.build()


def _add_meeting(builder: Builder, channel: str, at: float) -> None:
    for owner in ("h2", "h3"):
        builder.invite("h1", channel, owner, at)
    builder.send_to_guests("h1", channel, at + 0.1, ["h2", "h3"])
    builder.leave("h1", channel, "h2", at + 0.2, count=1)
    builder.exit("h2", channel, at + 0.21)
    builder.send_to_guests("h1", channel, at + 0.3, ["h3"])


def _add_moved_job(builder: Builder, at: float) -> None:
    builder.work_shift("h2", at - 1, at)
    number = builder.send("h3", SHIFT, at, to=["h2"], lost_at=["h2"])
    builder.add("h0", records.Received(INBOX, "h3", number, at=at + 0.02))


def _add_request(builder: Builder, at: float) -> None:
    reply = ["h1"]
    number = builder.call("h1", "request", at, {"target": RPC, "wait_s": 20}, reply=reply)
    reply.append(number)
    received = records.Received(INBOX, "h1", number, at=at + 0.0003)
    builder.add("h2", received, records.Replying("h1", number, at=at + 0.0006))


def _add_stream(builder: Builder, at: float) -> None:
    builder.add("h1", records.StreamOpened("s", at=at), records.StreamEnding("s", 3, at=at + 1))
    builder.add(
        "h2",
        records.ReadBegan(5, "s", first_index=1, at=at + 2),
        *[records.EntryRead(5, "s", index, at=at + 3) for index in (1, 2)],
        records.ReadEnded(5, "finished", at=at + 4),
    )
