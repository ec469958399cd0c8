"""Programs that remove members and publish with tokens, for the worlds of `edges.py`."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from operator import methodcaller
from random import Random
from typing import Final, NamedTuple

from crdtpubsub._crdt.token import Token
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.waits.changes import ahead_of_messages, seen_here
from crdtpubsub._protocol.waits.removal import RemovalCall
from crdtpubsub.errors import NotSeenError
from crdtpubsub.sim.process import GUEST, Process
from crdtpubsub.sim.world import World
from tests.sim.worlds.programs import MAIN, Program, Programs

TOKEN_WAIT_S: Final = 10.0
_ROOMS: Final = 8
_USERS: Final = "users"
_LARGE_TOKEN: Final = 300
_BACKLOG_BYTES: Final = 20_000
"""Two such messages fill the first send window, so that the others wait at their publisher."""


@dataclass(slots=True)
class _Room:
    """A channel whose only member another node has added, and a third may remove."""

    channel: str
    owner: Process
    group: str
    remover: Process | None = None
    since: float = 0.0
    is_removed: bool = False
    is_incomplete: bool = False  # the call warns or raises: it has not learned all members
    is_unconfirmed: bool = False  # the call warns that the owner applies the removal later
    earlier: list[bytes] = field(default_factory=list)  # the remover's messages
    later: list[bytes] = field(default_factory=list)

    def __str__(self) -> str:
        return f"the member of {self.channel} on node {self.owner.index}"


class _Turn(NamedTuple):
    """A node has replaced its user by the one with this number, and a message says so."""

    writer: Process
    publisher: Process
    number: int
    token: Token
    readers: list[Process]


class Moderation(Programs):
    def __init__(self, world: World, rng: Random) -> None:
        super().__init__(world, rng)
        self._rooms: list[_Room] = []
        self._turns: dict[bytes, _Turn] = {}
        self._users: dict[Process, int] = {}
        self._readers: list[Process] = []  # they listed the users before this episode

    def _number(self) -> int:
        self._count += 1
        return self._count

    def start(self, process: Process, may_rely: Callable[[], bool]) -> None:
        process.on_delivery = partial(self._check_turn, process)
        super().start(process, may_rely)

    def prepare(self) -> None:
        world, rng = self._world, self._rng
        self._readers, self._rooms = world.running(), []
        for reader in self._readers:
            reader.feed(methodcaller("follow", MAIN, _USERS))
        for _ in range(_ROOMS if len(self._readers) > 1 else 0):
            inviter, owner = rng.sample(self._readers, 2)
            room = _Room(f"room-{self._number()}", owner, rng.choice(("", "", "pack")))
            to = Outgoing(MAIN, room.channel, b"", owner=owner.node, client=GUEST)
            with inviter.burst():
                inviter.dispatcher.requests.invite(PendingRequest(), to, room.group, 0, 5.0)
            self._rooms.append(room)
        world.run_for(1.0)

    def run_any(self, process: Process) -> None:
        programs = (self._publish, self._moderate, self._moderate, self._announce)
        self.run(process, self._rng.choice(programs)(process))

    def update_users(self, process: Process) -> Program:
        """Keep the tokens available."""
        yield from self._announce(process)

    # ---------------------------------------------------------------- removals

    def _moderate(self, process: Process) -> Program:
        """Publish, delete the channel, and publish again."""
        rooms = [x for x in self._rooms if not x.remover and x.owner is not process]
        if not rooms:
            return
        room = self._rng.choice(rooms)
        room.remover, room.since = process, self._world.now
        room.earlier = self._publish_in(room, self._rng.choice((1, 6)))
        removal, notes = RemovalCall(process.dispatcher, MAIN, room.channel), len(process.notes)
        yield from self._await(process, removal.steps())
        has_warned = any(x.kind == "removal_incomplete" for x in process.notes[notes:])
        room.is_incomplete = has_warned or bool(removal.unanswered)
        room.is_removed = removal.count > 0
        room.is_unconfirmed = any(
            x.kind == "removal_unconfirmed" and x.subject == room.owner.node
            for x in process.notes[notes:]
        )
        for _ in range(2):
            room.later += self._publish_in(room, 1)
            yield self._rng.choice((0.0, 0.1, 3.0))

    def _publish_in(self, room: _Room, count: int) -> list[bytes]:
        """Publish, and send to the member: without a route, a broadcast reaches nobody."""
        assert room.remover is not None
        payloads = [b"%d " % self._number() + bytes(_BACKLOG_BYTES) for _ in range(count)]
        for payload in payloads if room.remover.running else ():
            owner, client = self._rng.choice(((None, ""), (room.owner.node, GUEST)))
            room.remover.publish(Outgoing(MAIN, room.channel, payload, owner=owner, client=client))
        return payloads

    def check(self) -> None:
        super().check()
        for room in self._rooms:
            if room.remover and room.remover.running and room.owner.running:
                self._check_room(room, room.remover)

    def _check_room(self, room: _Room, remover: Process) -> None:
        owner, history, fail = room.owner, self.history, self._world.checks.fail
        exits = [x for x in owner.exits if x.channel == room.channel]
        if history.has_fault and room.is_unconfirmed and not room.is_removed:
            # A sharded owner had lost the broker. It applies the removal if it returns in time.
            if history.exceeds_resume_s and not exits:
                return
        elif not room.is_removed:
            if not (history.has_fault and (room.is_incomplete or remover in history.new)):
                fail(f"node {remover.index} has not found {room}")
            return
        if len(exits) != 1:
            fail(f"{room} has {len(exits)} exits")
        if not {x for _, _, x in owner.delivered}.isdisjoint(room.later):
            fail(f"{room} got a message from after its removal")
        before_exit = owner.delivered[: owner.exits_at[owner.exits.index(exits[0])]]
        missing = {*room.earlier}.difference(payload for _, _, payload in before_exit)
        if history.has_fault:  # the jobs for a worker without a link stay with their owner
            missing -= {job.payload for job in remover.dispatcher.jobs.table.jobs.values()}
        if not missing:
            return
        has_warned = any(
            x.kind == "removal_overtakes" and x.subject == owner.node for x in remover.notes
        )
        is_unknown = history.has_fault and remover in history.new
        may_lose = history.exceeds_resume_s or is_unknown
        has_gap = any(at >= room.since for at in owner.gap_times)
        if not ((has_warned and history.has_fault) or (may_lose and has_gap)):
            fail(f"the exit of {room} overtook a message of node {remover.index}")

    # ---------------------------------------------------------------- tokens

    def _announce(self, writer: Process) -> Program:
        """Replace the node's user, and publish with the token, here or on another node."""
        rng, before = self._rng, self._users.get(writer)
        number = self._users[writer] = self._number()
        writer.feed(methodcaller("join", MAIN, _USERS, str(number)))
        writer.feed(methodcaller("leave", MAIN, _USERS, str(before)))
        if rng.random() < 0.2:
            crowd = [(f"crowd-{number}", str(x)) for x in range(_LARGE_TOKEN)]
            writer.feed(methodcaller("join_many", MAIN, crowd))
        token = writer.engine.seen_tokens.token(MAIN)
        writer.push_pending_changes(MAIN)
        publisher = rng.choice((writer, writer, rng.choice(self._world.running())))
        if token is not None and not publisher.paused:
            payload = b"turn %d" % number
            self._turns[payload] = _Turn(writer, publisher, number, token, self._readers)
            self.run(publisher, self._publish_after(publisher, token, payload))
        yield 0.0

    def _publish_after(self, process: Process, token: Token, payload: bytes) -> Program:
        try:
            yield from self._await(process, seen_here(process.dispatcher, token, TOKEN_WAIT_S))
        except NotSeenError:
            return
        fits = process.engine.seen_tokens.fits_into_message(token, MAIN)
        if not fits:
            yield from self._await(process, ahead_of_messages(process.dispatcher, token, None))
        if process.running:
            process.publish(Outgoing(MAIN, "news", payload, after=token if fits else None))

    def _check_turn(self, reader: Process, payload: bytes) -> None:
        turn, engine = self._turns.get(payload), reader.engine
        if turn is None or reader not in turn.readers or not turn.writer.running:
            return
        writer, is_own = turn.writer, turn.writer is turn.publisher
        is_met = engine.is_visible(writer.node) and turn.publisher.engine.is_visible(writer.node)
        if not (engine.replication.followed(MAIN, _USERS) and (is_own or is_met)):
            return
        users = [int(x) for owner, x, _ in engine.members(MAIN, _USERS) if owner == writer.node]
        if not users and self._users[writer] > turn.number and engine.seen_tokens.seen(turn.token):
            return  # the message carried the later leave of this user, but not the next one's join
        if min(users, default=0) < turn.number and not self.history.exceeds_resume_s:
            self._world.checks.fail(
                f"node {reader.index} got {payload.decode()} of node {writer.index} before the "
                f"changes of its token, and lists {users}"
            )
