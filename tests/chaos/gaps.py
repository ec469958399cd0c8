"""The gap checker: each publication reached each subscriber, or `on_gap` was called in its place.

A publication is *due* at each subscriber whose join the publisher knew. Then it is one of

    delivered  the subscriber read it
    signalled  `on_gap` was called after the publication, and before the subscriber read any later
               message of that publisher
    unjudged   no later message arrived, and the publisher was killed or the subscriber ended before
               the next quiet point
    silent     none of these: a violation

A message that is read after a later one of the same publisher is `reordered`, a violation too.
`tests.chaos.queue` finds duplicates.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from tests.chaos.history import Ended, Entry, Publication, Read, Received

SHOWN_MAX = 20

Subscriber = tuple[str, str]
"""`(node id, client)`"""


@dataclass(slots=True)
class Gaps:
    """The verdict. Valid only if something was delivered: an empty test never passes."""

    due: int = 0
    delivered: int = 0
    signalled: int = 0
    unjudged: int = 0
    silent: int = 0
    reordered: int = 0
    calls: int = 0  # of `on_gap`, by the subscribers that were judged
    blamed: set[str] = field(default_factory=set)  # the nodes of subscribers with a violation
    why: list[str] = field(default_factory=list)

    @property
    def valid(self) -> bool:
        return self.delivered > 0 and not (self.silent or self.reordered)

    def blame(self, what: str, subscriber: Subscriber, publication: Publication) -> None:
        node_id, client = subscriber
        self.blamed.add(node_id)
        if len(self.why) < SHOWN_MAX:
            self.why.append(
                f"{what}: {publication.number} of {publication.node_id[:6]}, published at "
                f"{publication.began:.3f}, at {client}@{node_id[:6]}"
            )


@dataclass(slots=True)
class _Stream:
    """What one subscriber read."""

    numbers: list[int] = field(default_factory=list)
    calls: list[tuple[int, float]] = field(default_factory=list)  # messages before it, and time

    def signals(self, publication: Publication, before: float) -> bool:
        """Whether `on_gap` was called after the publication, and before that position."""
        return any(read <= before and at >= publication.began for read, at in self.calls)


def check(history: Iterable[Entry]) -> Gaps:
    """Judge a history."""
    entries = list(history)
    verdict = Gaps()
    killed = {e.node_id: e.at for e in entries if isinstance(e, Ended) and e.how == "killed"}
    quiet = [e for e in entries if isinstance(e, Read) and e.settled is not None]
    by_publisher: dict[str, list[Publication]] = defaultdict(list)
    for entry in entries:
        if isinstance(entry, Publication) and entry.subscribers is not None:
            by_publisher[entry.node_id].append(entry)
    subscribers = {s for ps in by_publisher.values() for p in ps for s in p.subscribers or ()}
    streams = _streams(entries)
    for subscriber in sorted(subscribers):
        stream = streams[subscriber]
        verdict.calls += len(stream.calls)
        for publisher, publications in by_publisher.items():
            points = [read.began for read in quiet if read.node_id == subscriber[0]]
            settled = max((at for at in points if at < killed.get(publisher, inf)), default=-inf)
            _judge(verdict, subscriber, stream, publications, settled)
    return verdict


def _streams(entries: Sequence[Entry]) -> Mapping[Subscriber, _Stream]:
    streams: dict[Subscriber, _Stream] = defaultdict(_Stream)
    for entry in entries:
        if isinstance(entry, Received):
            for client, read, at in entry.gaps:
                stream = streams[entry.node_id, client]
                stream.calls.append((len(stream.numbers) + read, at))
            for client, number in entry.messages:
                streams[entry.node_id, client].numbers.append(number)
    return streams


def _judge(
    verdict: Gaps,
    subscriber: Subscriber,
    stream: _Stream,
    publications: Sequence[Publication],
    settled: float,
) -> None:
    """Judge one publisher at one subscriber. Up to `settled`, nothing is still on its way."""
    positions = {number: position for position, number in enumerate(stream.numbers)}
    later: float = inf  # the position of the first message that was published later
    for publication in sorted(publications, key=lambda p: p.began, reverse=True):
        position = positions.get(publication.number)
        if position is not None:
            if position > later:
                verdict.reordered += 1
                verdict.blame("reordered", subscriber, publication)
            later = min(later, position)
        if subscriber not in (publication.subscribers or ()):
            continue
        verdict.due += 1
        if position is not None:
            verdict.delivered += 1
        elif later == inf and publication.began > settled:
            verdict.unjudged += 1
        elif stream.signals(publication, before=later):
            verdict.signalled += 1
        else:
            verdict.silent += 1
            verdict.blame("silent", subscriber, publication)
