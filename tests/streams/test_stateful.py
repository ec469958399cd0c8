"""Random writers, readers, pauses, partitions, kills and restarts, compared with a model.

A seed gives one sequence of operations; how they interleave is up to the machine.
"""

import os
import random
import signal
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle

import pytest

from tests.conftest import NIGHTLY, scaled
from tests.streams.child import Child
from tests.streams.helpers import WAIT_S
from tests.streams.network import Proxies
from tests.streams.planted import BUGS
from tests.support import waiting
from tests.support.processes.cluster import suspend

pytestmark = [pytest.mark.net, pytest.mark.timeout(600)]

RULES = {"open": 5, "append": 14, "end": 3, "read": 8, "rival": 2, "pause": 2, "resume": 2}
RULES |= {"kill": 2, "restart": 1, "drain": 1, "stop_two_keepers": 1, "partition": 1}
"""How often each occurs in a round."""


wait_until = partial(waiting.wait_until, timeout=WAIT_S, poll_s=0.02)


@dataclass
class Stream:
    name: str
    writer: Child
    ids: list[str] = field(default_factory=list)
    end: str | None = None

    @property
    def progress(self) -> int:
        return len(self.ids) + (self.end in ("finished", "failed"))


@dataclass
class Reading:
    stream: Stream
    child: Child
    number: int
    start: int


class Machine:
    def __init__(self, stack: ExitStack, seed: int, bug: str = "") -> None:
        self.stack, self.rng, self.bug = stack, random.Random(seed), bug
        is_mesh = "CRDTPUBSUB_BROKER" not in os.environ
        self.proxies = stack.enter_context(Proxies()) if is_mesh else None
        self.children = [self.start(keeps=n < 3) for n in range(4)]
        self.endings = cycle(["finished", "failed"])
        self.paused: Child | None = None
        self.streams: list[Stream] = []
        self.readings: list[Reading] = []
        self.meet()

    def start(self, *, keeps: bool) -> Child:
        start = self.proxies.start if self.proxies else Child
        child = start(self.rng.getrandbits(32), keeps=keeps, bug=self.bug)
        self.stack.callback(child.kill)
        child("keepers")  # starts its node
        return child

    def meet(self) -> None:
        keepers = {child.node for child in self.children if child.keeps}
        wait_until(lambda: all(keepers <= {*x("keepers")} for x in self.children), "discovery")

    def run(self, rounds: int) -> None:
        rules = [name for name, times in RULES.items() for _ in range(times * rounds)]
        self.rng.shuffle(rules)
        for rule in ("open", *rules):
            print(rule, end=" ")
            getattr(self, rule)()
        self.resume()
        while any(stream.end is None for stream in self.streams):
            self.end()
        self.check_copies()
        for stream in self.streams:
            for child in self.children:
                self.begin_reading(stream, child, 0, None)
        for reading in self.readings:
            self.check_to_the_end(reading)

    def running(self) -> Child:
        return self.rng.choice([x for x in self.children if x is not self.paused])

    def writable(self) -> Stream:
        found = [x for x in self.streams if x.end is None and x.writer is not self.paused]
        return self.rng.choice(found) if found else self.open()

    # ---------------------------------------------------------------- rules

    def open(self) -> Stream:
        stream = Stream(f"s{len(self.streams)}", self.running())
        self.begin_reading(stream, self.running(), 0, None)
        assert stream.writer("open", stream.name) == "open"
        self.streams.append(stream)
        return stream

    def append(self) -> None:
        stream = self.writable()
        stop = len(stream.ids) + self.rng.choice([1, 3, 30, 600])
        stream.ids += stream.writer("append", stream.name, len(stream.ids), stop)

    def end(self) -> None:
        stream = self.writable()
        stream.end = next(self.endings)
        stream.writer("end", stream.name, stream.end)

    def read(self) -> None:
        stream = self.rng.choice(self.streams)
        start = self.rng.choice([0, len(stream.ids), self.rng.randint(0, len(stream.ids))])
        self.begin_reading(stream, self.running(), start, [None, *stream.ids][start])

    def rival(self) -> None:
        stream, child = self.writable(), self.running()
        wait_until(lambda: child("sees_writer", stream.name), "the listing")
        assert child("open", stream.name) == "busy"

    def pause(self) -> None:
        self.resume()
        self.paused = self.running()
        suspend(self.paused.process.pid)

    def resume(self) -> None:
        if self.paused is not None:
            self.paused.process.send_signal(signal.SIGCONT)
            self.paused = None

    def kill(self) -> None:
        """Kill a process while it appends. All earlier entries must survive."""
        self.resume()
        child = self.rng.choice([self.running(), self.writable().writer])
        self.check_copies()
        self.replace({child: "kill"})

    def restart(self) -> None:
        self.resume()
        self.replace({self.running(): "exit"})

    def drain(self) -> None:
        self.resume()
        self.replace({self.writable().writer: "drain"})

    def stop_two_keepers(self) -> None:
        self.resume()
        keepers = self.rng.sample([child for child in self.children if child.keeps], 2)
        self.replace({child: self.rng.choice(["exit", "drain"]) for child in keepers})

    def partition(self) -> None:
        """Cut a writer off until it is hidden. Its readers wait for their timeouts."""
        self.resume()
        if self.proxies is None:
            return
        stream = self.writable()
        writer = stream.writer
        reader = self.rng.choice([child for child in self.children if child is not writer])
        wait_until(lambda: reader("sees_writer", stream.name), "the listing")
        self.check_copies()
        self.proxies.cut(writer)
        stream.ids += writer("append", stream.name, len(stream.ids), len(stream.ids) + 30)
        wait_until(lambda: not reader("sees_writer", stream.name), "failure detection")
        began_at, hasty = time.monotonic(), reader("read", stream.name, None, 6, 0.4)
        wait_until(lambda: reader("state", hasty)["end"], "the timeout")
        assert (reader("state", hasty)["end"], time.monotonic() > began_at + 6) == ("lost", True)
        self.proxies.heal()
        self.meet()
        self.check_copies()

    def replace(self, endings: dict[Child, str]) -> None:
        """End these processes together, and start their successors."""
        moved = [(x, self.check(x)) for x in self.readings if x.child in endings]
        self.readings = [x for x in self.readings if x.child not in endings]
        for stream in self.streams:
            if stream.writer in endings and stream.end is None:
                stream.end = "lost" if endings[stream.writer] == "kill" else "failed"
                if stream.end == "lost":
                    stream.writer("flood", stream.name, len(stream.ids))
        for child, ending in endings.items():
            if ending != "kill":
                child.begin_stopping(drains=ending == "drain")
        for child, ending in endings.items():
            (child.kill if ending == "kill" else child.wait)()
            if self.proxies:
                self.proxies.forget(child)
        for child in endings:
            self.children[self.children.index(child)] = self.start(keeps=child.keeps)
        for reading, state in moved:  # as a browser reconnects
            start = reading.start + len(state["data"])
            self.begin_reading(reading.stream, self.running(), start, state["cursor"])
        self.meet()

    # ---------------------------------------------------------------- checks

    def begin_reading(self, stream: Stream, child: Child, start: int, after: str | None) -> None:
        self.readings.append(Reading(stream, child, child("read", stream.name, after), start))

    def check_copies(self) -> None:
        wait_until(
            self.is_copied, "two copies of each stream", timeout=WAIT_S / 4 if self.bug else WAIT_S
        )

    def is_copied(self) -> bool:
        held = {child: child("held") for child in self.children}
        return all(
            sum(held[c].get(x.name, -1) >= x.progress for c in held if c is not x.writer) >= 2
            for x in self.streams
        )

    def check(self, reading: Reading) -> dict:
        state = reading.child("state", reading.number)
        for number, data in enumerate(state["data"], reading.start):
            assert data == [reading.stream.name, number]
        return state

    def check_to_the_end(self, reading: Reading, *, may_resume: bool = True) -> None:
        stream, child = reading.stream, reading.child
        wait_until(lambda: child("state", reading.number)["end"], f"the end of {stream.name}")
        state = self.check(reading)
        total = reading.start + len(state["data"])
        is_right = state["end"] == stream.end and total >= len(stream.ids)
        if not is_right and may_resume and state["end"] in ("lost", "not_found"):
            # A pause may outlast the timeout. Now that all run, the rest must be there.
            again = Reading(stream, child, child("read", stream.name, state["cursor"]), total)
            self.check_to_the_end(again, may_resume=False)
        else:
            assert is_right, (stream.name, stream.end, len(stream.ids), state["end"], total)
            assert total == len(stream.ids) or stream.end == "lost"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(3) if NIGHTLY else 1))
def test_streams_keep_their_promise(seed: int) -> None:
    with ExitStack() as stack:
        Machine(stack, seed).run(rounds=2 if NIGHTLY else 1)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(scaled(1)))
def test_streams_keep_their_promise_over_a_broker(seed, broker, monkeypatch) -> None:
    monkeypatch.setenv("CRDTPUBSUB_BROKER", broker.url)
    with ExitStack() as stack:
        Machine(stack, seed).run(rounds=1)


@pytest.mark.nightly
@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found(bug: str) -> None:
    with pytest.raises(AssertionError) as raised:  # noqa: PT012
        for seed in range(5):
            with ExitStack() as stack:
                Machine(stack, seed, bug).run(rounds=1)
    print("\nfound:", seed, str(raised.value)[:100])


@pytest.mark.nightly
def test_reader_waits_for_a_hung_writer_until_its_timeout() -> None:
    with ExitStack() as stack:
        machine = Machine(stack, 0)
        writer, reader, rival, _ = machine.children
        for name in ("s", "taken"):
            writer("open", name)
            writer("append", name, 0, 5)
        patient = reader("read", "s", None, 600)
        wait_until(lambda: len(reader("state", patient)["data"]) == 5, "the first entries")
        wait_until(lambda: reader("held") == rival("held") == {"s": 5, "taken": 5}, "the copies")
        suspend(writer.process.pid)
        wait_until(lambda: not reader("sees_writer", "s"), "failure detection")
        hasty = reader("read", "s", None, 5)
        wait_until(lambda: reader("state", hasty)["end"] == "lost", "the timeout")
        assert len(reader("state", hasty)["data"]) == 5
        assert rival("open", "taken") == "open"
        writer.process.send_signal(signal.SIGCONT)
        writer("append", "s", 5, 9)
        writer("end", "s", "finished")
        wait_until(lambda: reader("state", patient)["end"], "the end")
        state = reader("state", patient)
        assert (len(state["data"]), state["end"]) == (9, "finished")
        wait_until(
            lambda: writer("held").get("taken") == 0, "the later stream replaces the earlier"
        )


@pytest.mark.nightly
def test_new_reader_waits_for_a_paused_writer_that_it_has_never_met() -> None:
    with ExitStack() as stack:
        keeper, writer = Child(keeps=True), Child(keeps=False)
        for child in (keeper, writer):
            stack.callback(child.kill)
            wait_until(lambda child=child: child("keepers"), "discovery")
        writer("open", "s")
        writer("append", "s", 0, 5)
        wait_until(lambda: keeper("held") == {"s": 5}, "the copy")
        suspend(writer.process.pid)
        reader = Child(keeps=True)
        stack.callback(reader.kill)
        began_at, reading = time.monotonic(), reader("read", "s", None, 20)
        wait_until(lambda: len(reader("state", reading)["data"]) == 5, "the first entries")
        keeper.begin_stopping(drains=False)
        keeper.wait()
        wait_until(lambda: reader("state", reading)["end"], "the timeout")
        assert time.monotonic() > began_at + 20


@pytest.mark.nightly
def test_reader_waits_for_the_only_keeper_of_a_finished_stream() -> None:
    with ExitStack() as stack:
        keeper, reader, writer = children = [Child(keeps=not n) for n in range(3)]
        for child in children:
            stack.callback(child.kill)
            wait_until(lambda child=child: child("keepers"), "discovery")
        writer("open", "s")
        writer("append", "s", 0, 5)
        writer("end", "s", "finished")
        writer.begin_stopping(drains=False)
        writer.wait()
        suspend(keeper.process.pid)
        began_at, hasty = time.monotonic(), reader("read", "s", None, 10)
        wait_until(lambda: reader("state", hasty)["end"], "the timeout")
        assert time.monotonic() > began_at + 10
