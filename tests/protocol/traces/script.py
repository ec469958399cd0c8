"""Runs the script of a golden trace on a simulated cluster.

In a trace, a line that starts with `> ` is a command: a method of `Commands`, and its arguments.
The indented lines after it are its output. All other lines are comments.
"""

from collections import Counter
from functools import partial
from pathlib import Path

from crdtpubsub._protocol.delivery.buffers.unsent import Unsent
from crdtpubsub._protocol.delivery.jobs.borrower import Desk
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.waits.removal import RemovalCall
from crdtpubsub._protocol.wire.decode import decode
from crdtpubsub._protocol.wire.messages import WIRE_VERSION, Ack, Digest, PipedPush, Probe
from crdtpubsub._protocol.wire.pipe_entries import decode_entries
from crdtpubsub.errors import ConfigError
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import Weather
from crdtpubsub.sim.pipes import PipedWorld, SimulatedPipes
from crdtpubsub.sim.process import CLUSTER
from crdtpubsub.sim.queue import Queue
from tests.protocol.traces.notation import PADDING, Notation, format_payload
from tests.sim import subscribers

TRACES = sorted(Path(__file__).parent.glob("*.txt"))
PROMPT = "> "
INDENT = "  "
# Each frame takes 10 ms. The extra microsecond keeps an `Age` of 30 ms from being cut to 29.
DELAY_S = 0.010_001
SETTLE = "15000ms"  # longer than all timers of a start
QUEUE_JOBS_MAX = 100
QUEUE_BYTES_MAX = 1000


def run_script(trace):
    """Return the trace with the output that its commands have now."""
    world = TracedWorld()
    commands = Commands(world)
    lines = []
    for line in trace.splitlines():
        if line.startswith(INDENT):
            continue
        lines.append(line)
        if line.startswith(PROMPT):
            name, *arguments = line.removeprefix(PROMPT).split()
            getattr(commands, name)(*arguments)
            lines += [INDENT + output for output in world.take_output()]
    return "\n".join(lines) + "\n"


def parse_size(text):
    return int(text.removesuffix("KiB")) * 1024


def is_periodic(record):
    """Return whether idle nodes send this record too."""
    if isinstance(record, Digest):
        return record.rows is None and not record.stamp
    return isinstance(record, Probe | Ack)


class TracedPipes(SimulatedPipes):
    """Logs the entries that a node writes into the pipes of its peers."""

    def write(self, endpoint, entry, generation):
        is_written = super().write(endpoint, entry, generation)
        if is_written:
            self._process.world.log_entry(self._process, endpoint, entry)
        return is_written

    def write_probe(self, endpoint, entry, nonce):
        is_written = super().write_probe(endpoint, entry, nonce)
        if is_written:
            self._process.world.log_entry(self._process, endpoint, entry)
        return is_written


class ScriptedDesk(Desk):
    """A worker that reads only when the script says so."""

    def __init__(self, process, client):
        super().__init__(client)
        self._process = process
        self._borrower = process.dispatcher.jobs.borrower
        self._unread = []
        self._is_waiting = False

    def read(self):
        """Finish the running job, and start the next one, or wait for it."""
        self._borrower.finished += self.running
        self.running.clear()
        self._is_waiting = True
        self._start_next()
        if self._process.dispatcher.jobs.is_in_use:  # until then, a real client has no desk
            self._borrower.on_read(self)

    def _start_next(self):
        if self._is_waiting and self._unread:
            job = self._unread.pop(0)
            self.running[job.id] = job
            self._is_waiting = False
            text = f"{self.client} starts {format_payload(job.payload)}"
            self._process.world.log_event(self._process, text)

    def put(self, jobs, *, goes_first):
        self._unread = [*jobs, *self._unread] if goes_first else [*self._unread, *jobs]
        self._start_next()
        return len(jobs)

    def take_back(self, ids):
        taken = [job.id for job in self._unread if job.id in ids]
        self._unread = [job for job in self._unread if job.id not in ids]
        return taken

    def room(self, _size_bytes):
        return QUEUE_JOBS_MAX - len(self._unread), QUEUE_BYTES_MAX

    def is_idle(self):
        return self._is_waiting


class TracedWorld(PipedWorld):
    """Logs the records of each frame when it is sent, and what an application would observe."""

    outbox_bytes_max = 2**20

    def __init__(self):
        super().__init__(seed=1, nodes=0, weather=Weather(delay_s=DELAY_S, jitter_s=0.0))
        self.notation = Notation()
        self.origin_s = 0.0  # the time that the output shows as 0
        self.shows_periodic = False
        self.has_pipes = False
        self.of_another_version = set()  # the names of such nodes
        self.frames_to_lose = Counter()  # by the names of sender and receiver
        self._output = []
        self._waits = []  # (process, name of the call, whether it is done)
        self._logged = Counter()  # by node and list of events: how many are in the output
        self._peer_states = {}  # by node: the states that the output has shown last

    def add_node(self, name):
        process = self.slots[super().add_node(name)]
        self.notation.names |= {process.node: name, process.endpoint: name}

    def _seeds(self):
        return super()._seeds()[:1]

    def _add_pipes(self, process):
        if self.has_pipes:
            self.pipes[process] = TracedPipes(process, self._pipes_at)

    def name_of(self, process):
        return self.notation.names[process.node]

    def log_when_done(self, process, call, is_done):
        self._waits.append((process, call, is_done))

    def log_event(self, process, text):
        self._log_events()
        self._log(self.name_of(process), f"* {text}")

    def take_output(self):
        self._log_events()
        output = self._output
        self._output = []
        return output

    def at(self, when, action, *arguments):
        def act_and_log():
            action(*arguments)
            self._log_events()

        super().at(when, act_and_log)

    def break_link(self, link, *, refused):
        # The simulator breaks it at once, so the peer would notice before the last frames arrive.
        self.later(DELAY_S, partial(super().break_link, link, refused=refused))

    def send(self, link, data):
        self._log_events()  # they may have caused this frame
        frame = decode(data, CLUSTER)
        records = [x for x in frame.records if self.shows_periodic or not is_periodic(x)]
        route = self.name_of(link.owner), self.name_of(link.peer)
        is_lost = bool(records) and self.frames_to_lose[route] > 0
        if records:
            arrow = " -x " if is_lost else " -> "
            self._log(arrow.join(route), *self.notation.records(frame.header, records))
        if is_lost:
            self.frames_to_lose[route] -= 1
        elif len(self.of_another_version.intersection(route)) == 1:
            super().send(link, data[:2] + bytes([WIRE_VERSION + 1]) + data[3:])
        else:
            super().send(link, data)

    def log_entry(self, writer, endpoint, data):
        (entry,) = decode_entries(data)
        record = entry.record if isinstance(entry, PipedPush) else entry
        route = f"{self.name_of(writer)} => {self.notation.names[endpoint]}"
        self._log(route, self.notation.record(record))

    def _log(self, subject, first, *others):
        prefix = f"{1000 * (self.now - self.origin_s):4.0f} ms  {subject:6}  "
        self._output.append(prefix + first)
        self._output += [" " * len(prefix) + text for text in others]

    def _log_events(self):
        for process in self.slots:
            for text in self._new_events(process):
                self._log(self.name_of(process), text)

    def _new_events(self, process):
        before = self._peer_states.get(process, {})
        states = self._peer_states[process] = self.states(process.index)
        for index in sorted(before | states):
            if before.get(index) != states.get(index):
                yield f"* peer {self.name_of(self.slots[index])} is {states.get(index, 'removed')}"
        for client, _channel, payload in self._unlogged(process, "delivered"):
            yield f"* {client} receives {format_payload(payload)}"
        for exited in self._unlogged(process, "exits"):
            yield f"* {exited.client} gets Exit({exited.channel})"
        for _ in self._unlogged(process, "gap_times"):
            yield "* signals a gap"
        for report in self._unlogged(process, "reports"):
            yield f"* reports {report.kind}"
        for wait in [*self._waits]:
            caller, call, is_done = wait
            if caller is process and is_done():
                self._waits.remove(wait)
                yield f"* {call} is done"

    def _unlogged(self, process, attribute):
        events = getattr(process, attribute)
        start = self._logged[process, attribute]
        self._logged[process, attribute] = len(events)
        return events[start:]


class Commands:
    """The commands of a script. Time advances only in `run`, `skip` and `settle`."""

    def __init__(self, world):
        self._world = world
        self._scope = DEFAULT_SCOPE

    def _process(self, node):
        return {self._world.name_of(x): x for x in self._world.slots}[node]

    def use_pipes(self):
        """Give a pipe to each node that starts from now on."""
        self._world.has_pipes = True

    def start(self, *nodes):
        """Start nodes. The first node of the script is the seed of all."""
        for node in nodes:
            self._world.add_node(node)

    def start_another_version(self, node):
        """Start a node whose frames reach the others with another version, and theirs it."""
        self._world.of_another_version.add(node)
        self.start(node)

    def open_sharded(self, scope):
        """Open a sharded scope on all nodes. Later commands use it, and the output omits it."""
        self._scope = scope
        self._world.notation.omit_scope(scope)
        for process in self._world.slots:
            self._world.open_scope(process.index, scope, sharded=True)

    def settle(self):
        """Run without output until the cluster is idle, and count the time from there."""
        self.skip(SETTLE)

    def skip(self, duration):
        """Run without output, and count the time from there."""
        world = self._world
        self.run(duration)
        world.take_output()
        world.notation.forget_hashes()
        world.origin_s = world.now

    def run(self, duration):
        self._world.run_for(int(duration.removesuffix("ms")) / 1000)

    def show_periodic(self):
        """Also show probes, their answers, and digests that have only a root."""
        self._world.shows_periodic = True

    def freeze_windows(self):
        """Keep each send window from growing, as a slow peer would."""
        for process in self._world.slots:
            for link in process.sender.links.values():
                link.outbox.window.bytes_max = link.outbox.window.bytes

    def lose_next_frame(self, sender, receiver):
        """Drop the next frame that the output shows between these nodes."""
        self._world.frames_to_lose[sender, receiver] += 1

    def pause(self, node):
        self._world.pause(self._process(node).index)

    def met(self, node):
        process = self._process(node)

        def steps():
            try:
                yield from CatchUp(process.dispatcher).met(0, None)
            except ConfigError:
                self._world.log_event(process, "met(0) raises ConfigError")
            else:
                self._world.log_event(process, "met(0) is done")

        process.call(steps())

    def join(self, node, channel, client, group=""):
        self._world.notation.name_mark(channel)
        index = self._process(node).index
        self._world.join(index, channel, client, group=group, scope=self._scope)

    def read(self, node, client):
        """Let a worker finish its job, and read the next. From now on, only this command does."""
        process = self._process(node)
        if client not in process.desks:
            process.desks[client] = ScriptedDesk(process, client)
        process.feed(lambda _writer: process.desks[client].read())

    def add_queue(self, node, client, size):
        """Give a client a queue that paces. Only `take` reads it."""
        process = self._process(node)
        granter = process.dispatcher.pacing.granter
        size_bytes = parse_size(size)
        process.queues[client] = Queue(granter, self._scope, client, size_bytes, size_bytes)

    def take(self, node, client):
        process = self._process(node)
        payload = process.queues[client].take()
        self._world.log_event(process, f"{client} reads {format_payload(payload)}")

    def leave(self, node, channel, client):
        self._world.leave(self._process(node).index, channel, client, scope=self._scope)

    def follow(self, node, channel):
        """Follow a channel of the sharded scope, as the first call that reads its members does."""
        process = self._process(node)
        process.feed(lambda writer: writer.follow(self._scope, channel))
        is_complete = partial(process.engine.replication.followed, self._scope, channel)
        self._world.log_when_done(process, f"follow of {channel}", is_complete)

    def members(self, node, channel):
        process = self._process(node)
        members = self._world.members(process.index, channel, scope=self._scope)
        clients = sorted(member.partition("@")[0] for member in members)
        self._world.log_event(process, f"members of {channel}: {', '.join(clients) or 'none'}")

    def subscribe(self, node, channel, client):
        process = self._process(node)
        wait = subscribers.begin(self._world, process.index, channel, client, scope=self._scope)
        call = f"subscribe of {client}"
        self._world.log_when_done(process, call, lambda: wait is None or wait.done)

    def publish(self, node, channel, text, size="0KiB"):
        payload = text.encode().ljust(parse_size(size), PADDING)
        self._world.publish(self._process(node).index, channel, payload, scope=self._scope)

    def await_publish(self, node, channel, text, size):
        """Publish as a caller that can wait for credit."""
        process = self._process(node)
        payload = text.encode().ljust(parse_size(size), PADDING)
        blockers = []
        process.publish(Outgoing(self._scope, channel, payload), blockers=blockers)
        if blockers and isinstance(wait := blockers[0], Unsent):
            self._world.log_event(process, f'publish of "{text}" waits')
            self._world.log_when_done(process, f'publish of "{text}"', lambda: wait.ready)

    def del_channel(self, node, channel):
        # `World.del_channel` does not wait for the owners, as the public call does.
        process = self._process(node)
        self._world.checks.deleting(process, self._scope, channel)
        call = process.call(RemovalCall(process.dispatcher, self._scope, channel).steps())
        self._world.log_when_done(process, "del_channel", lambda: call.is_done)

    def close(self, node):
        """Flush, hand the jobs over, and say goodbye. A real node has more steps for rare cases."""
        process = self._process(node)

        self._world.close_node(process.index)
        self._world.log_when_done(process, "close", lambda: not process.running)
