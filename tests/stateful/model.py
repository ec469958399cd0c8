"""What the documentation promises about members and messages, as plain data without a network."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from tests.support.keys import score


class Place(NamedTuple):
    """One scope of one node."""

    node: int
    scope: str


class Membership(NamedTuple):
    meta: Any = None
    group: str = ""
    visible: bool = True


class Sent(NamedTuple):
    """A message. Its data is a serial number."""

    data: int
    channel: str
    sender: int
    headers: tuple[tuple[str, str], ...]


class Ended(NamedTuple):
    """An `Exit`."""

    channel: str
    reason: str = "removed"
    replaced: bool = False


Listing = dict[tuple[str, int, str], tuple[Any, str]]
"""Channel, node and client id -> metadata and queue group."""


@dataclass(eq=False, repr=False)
class Client:
    place: Place
    id: str
    replace: bool = False
    max_pending: int | None = None
    overflow: str = "drop_oldest"
    channels: dict[str, Membership] = field(default_factory=dict)
    patterns: set[str] = field(default_factory=set)
    messages: list[Sent] = field(default_factory=list)
    exits: list[Ended] = field(default_factory=list)
    dropped: int = 0
    closed: bool = False

    def __repr__(self) -> str:
        return f"<{self.id} in {self.place.scope} of node {self.place.node}>"

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted({*self.channels, *self.patterns}))

    def put(self, message: Sent, *, confirmed: bool) -> bool:
        """Queue a message, and return whether it fitted. A confirmed one causes no overflow."""
        if self.max_pending == 0:
            return True
        if self.max_pending is None or len(self.messages) < self.max_pending:
            self.messages.append(message)
            return True
        if not confirmed:
            self.dropped += 1
            if self.overflow == "drop_oldest":
                self.messages = [*self.messages[1:], message]
            elif self.overflow == "close":
                self.close()
        return False

    def has_other_visibility(self, channel: str, visible: bool) -> bool:
        return channel in self.channels and self.channels[channel].visible != visible

    def leave(self, name: str) -> bool:
        """Leave a channel or a pattern at the client's own request, without an `Exit`."""
        found = name in self.names
        self.channels.pop(name, None)
        self.patterns.discard(name)
        return found

    def remove(self, channel: str, *, replaced: bool = False) -> bool:
        """End a membership from outside. A subscriber by pattern is no member."""
        if self.channels.pop(channel, None) is None:
            return False
        self.exits.append(Ended(channel, replaced=replaced))
        return True

    def end_all(self, reason: str, *, replaced: bool = False) -> None:
        self.exits += [Ended(name, reason, replaced) for name in self.names]
        self.channels, self.patterns = {}, set()

    def close(self) -> None:
        self.channels, self.patterns, self.closed = {}, set(), True


@dataclass(eq=False)
class Job:
    """A message that one of `takers` gets, but perhaps not at once: it may wait, or move."""

    message: Sent
    scope: str
    group: str
    takers: list[Client]
    excluded: Client | None
    is_certain: bool = True  # otherwise its publisher may not have remembered the group

    def is_for(self, client: Client) -> bool:
        group = client.channels.get(self.message.channel, Membership()).group
        is_worker = (client.place.scope, group) == (self.scope, self.group)
        return is_worker and client is not self.excluded


class Audience(NamedTuple):
    """Who gets a publication: all of `plain`, except the `full` ones, and one of each group."""

    plain: list[Client]
    full: list[Client]
    groups: dict[str, list[Client]]
    waiting: dict[str, Job]
    """The jobs of the groups without a worker."""


class Model:
    """The state of the whole cluster, once every node knows every change."""

    def __init__(self) -> None:
        self.sharded: dict[Place, bool] = {}
        """The open scopes."""
        self.clients: list[Client] = []
        self.kept: set[tuple[Place, str]] = set()
        self.jobs: list[Job] = []
        self.groups: dict[tuple[str, str], set[str]] = {}
        """Scope and channel -> the queue groups that have ever had a worker or a job."""
        self.partitioned = False
        """Whether links were cut since the last check. `Exit.replaced` is not promised then."""
        self.node_ids: dict[int, str] = {}

    def clients_in(self, scope: str) -> list[Client]:
        return [each for each in self.clients if each.place.scope == scope and not each.closed]

    def client_at(self, node: int, client_id: str) -> Client | None:
        """Return the open client of this id, which is unique among all scopes of a node."""
        found = [c for c in self.clients if (c.place.node, c.id) == (node, client_id)]
        return next((client for client in found if not client.closed), None)

    # ---------------------------------------------------------------- members

    def members(self, scope: str) -> Listing:
        return {
            (channel, client.place.node, client.id): (membership.meta, membership.group)
            for client in self.clients_in(scope)
            for channel, membership in client.channels.items()
            if membership.visible
        }

    def channels(self, scope: str, node: int | None = None) -> tuple[str, ...]:
        """Return the channels with a visible member or an `add_channel`, of one node or of all."""
        found = {(owner, channel) for channel, owner, _ in self.members(scope)}
        found |= {(place.node, channel) for place, channel in self.kept if place.scope == scope}
        return tuple(sorted({channel for owner, channel in found if node in (None, owner)}))

    def open_client(self, client: Client) -> None:
        if (old := self.client_at(client.place.node, client.id)) is not None:
            old.end_all("removed", replaced=True)
            old.close()
        self.clients.append(client)

    def join(
        self, client: Client, channel: str, meta: Any, group: str | None, visible: bool
    ) -> bool:
        """Return whether the membership is new. A second join changes only what it names."""
        old = client.channels.get(channel)
        known = old or Membership(visible=visible)
        if meta is None:
            meta = known.meta
        client.channels[channel] = Membership(meta, group or known.group, known.visible)
        if group:
            self.groups.setdefault((client.place.scope, channel), set()).add(group)
        for job in self.jobs:
            if job.is_for(client):
                job.takers.append(client)
        for other in self._replaced_by(client):
            other.remove(channel, replaced=True)
        return old is None

    def join_pattern(self, client: Client, pattern: str) -> None:
        client.patterns.add(pattern)
        for other in self._replaced_by(client):
            if pattern in other.patterns:
                other.patterns.remove(pattern)
                other.exits.append(Ended(pattern, replaced=True))

    def _replaced_by(self, client: Client) -> list[Client]:
        namesakes = [each for each in self.clients_in(client.place.scope) if each.id == client.id]
        return [each for each in namesakes if client.replace and each is not client]

    def del_channel(self, scope: str, channel: str) -> int:
        self.kept = {each for each in self.kept if (each[0].scope, each[1]) != (scope, channel)}
        return sum([client.remove(channel) for client in self.clients_in(scope)])

    def close_scope(self, place: Place) -> None:
        del self.sharded[place]
        if all(other.scope != place.scope for other in self.sharded):  # no node can adopt its jobs
            for job in self.jobs:
                job.is_certain &= job.scope != place.scope
        self.kept = {each for each in self.kept if each[0] != place}
        for client in self.clients:
            if client.place == place:
                client.end_all("closed")

    def close_node(self, node: int) -> None:
        for client in self.clients:
            if client.place.node == node:
                client.close()
        for place in [place for place in self.sharded if place.node == node]:
            self.close_scope(place)

    # ---------------------------------------------------------------- messages

    def publish(
        self,
        scope: str,
        message: Sent,
        exclude: Client | None,
        *,
        confirmed: bool,
        key: Any = None,
        queue: str | None = None,
    ) -> Audience:
        audience = Audience([], [], {}, {})
        known = self.groups.setdefault((scope, message.channel), set())
        known.update([queue] if queue else [])
        for name in sorted(known):
            if not self.grouped(scope, message.channel, name):
                audience.waiting[name] = Job(message, scope, name, [], exclude, name == queue)
        self.jobs += audience.waiting.values()
        if key is not None and not self.grouped(scope, message.channel):
            for client in self.key_owners(scope, message.channel, key, exclude)[:1]:
                audience.plain.append(client)
                if not client.put(message, confirmed=confirmed):
                    audience.full.append(client)
            return audience
        for client in self.clients_in(scope):
            membership = client.channels.get(message.channel)
            matches = any(fnmatchcase(message.channel, pattern) for pattern in client.patterns)
            if client is exclude or not (membership or matches):
                continue
            if membership and membership.group:
                audience.groups.setdefault(membership.group, []).append(client)
                continue
            audience.plain.append(client)
            if not client.put(message, confirmed=confirmed):
                audience.full.append(client)
        for name in [*audience.groups] if key is not None else ():
            group = self.grouped(scope, message.channel, name)
            listed = [each for each in group if each.channels[message.channel].visible]
            owners = self.ranked([each for each in listed or group if each is not exclude], key)
            audience.groups[name] = owners[:1]
            if not owners:
                del audience.groups[name]
        for name, takers in audience.groups.items():
            if len(takers) == 1:  # then the job keeps its place among the other messages
                takers[0].put(message, confirmed=confirmed)
            else:
                self.jobs.append(Job(message, scope, name, [*takers], exclude))
        return audience

    def grouped(self, scope: str, channel: str, name: str | None = None) -> list[Client]:
        """Return the members of one queue group, or of all."""
        groups = {
            each: each.channels.get(channel, Membership()).group for each in self.clients_in(scope)
        }
        return [each for each, group in groups.items() if group and name in (None, group)]

    def ranked(self, clients: list[Client], key: Any) -> list[Client]:
        """Sort clients by their claim to a key, the owner first."""
        return sorted(
            clients, key=lambda x: score(x.id, self.node_ids[x.place.node], key), reverse=True
        )

    def key_owners(
        self, scope: str, channel: str, key: Any, exclude: Client | None
    ) -> list[Client]:
        """Return the clients that a request with this key may go to, the owner first."""
        return self.ranked(self.askable(scope, channel, exclude), key)

    def askable(self, scope: str, channel: str, exclude: Client | None) -> list[Client]:
        """Return the clients that a request to the channel may go to."""
        members = [each for each in self.clients_in(scope) if channel in each.channels]
        listed = [each for each in members if each.channels[channel].visible]
        workers = [each for each in listed if each.channels[channel].group]
        return [each for each in workers or listed if each is not exclude]

    def take_job(self, client: Client, message: Sent) -> bool:
        """Return whether a message that a client has read is one of `jobs`, and remove that."""
        jobs = [job for job in self.jobs if job.message == message and client in job.takers]
        if jobs:  # several, if the client has changed its group
            self.jobs.remove(max(jobs, key=lambda job: job.is_for(client)))
        return bool(jobs)

    def due_jobs(self) -> list[Job]:
        return [job for job in self.jobs if job.is_certain and any(map(job.is_for, self.clients))]

    def check_queues(self, received: Mapping[Client, tuple[list[Sent], list[Ended]]]) -> None:
        """Compare all that the clients have read since the last call with what they were owed."""
        fields = slice(2 if self.partitioned else 3)
        self.partitioned = False
        for client in self.clients:
            messages, exits = received[client]
            assert messages == sorted(client.messages), client
            assert Counter(x[fields] for x in exits) == Counter(x[fields] for x in client.exits), (
                client
            )
            client.messages, client.exits = [], []
