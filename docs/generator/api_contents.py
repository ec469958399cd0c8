"""Which public name stands on which page of the API reference, and the text around the names."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class Page:
    """A page of the API reference.

    Attributes:
        path: its file, in docs/reference/.
        title: its heading.
        names: the paths below `crdtpubsub` that it describes, in order, separated by spaces. A
            class includes its members, except for those that a page lists by themselves.
        before: Markdown before the names.
        after: Markdown after the names.
    """

    path: str
    title: str
    names: str
    before: str = ""
    after: str = ""


OVERVIEW: Final = """\
Import each name from `crdtpubsub`, unless its entry gives another module. The API has type hints.
Data objects, such as `Member`, can be pickled. Undocumented names may change. Other pages have the
[settings](config.md) of `Config`, the [limits](limits.md) with `LIMITS`, and the
[counters](counters.md)."""

CHANNEL_MAP_COSTS: Final = """\
## Costs

`channels` and `clients` sort their results, and `has_client` and `count` do not. `count` takes
constant time if one id wrote the whole channel, and otherwise passes over its clients once.

[Repairing lost deltas](../../guide/channel-map.md#repairing-lost-deltas) exchanges these bytes:

| part | size |
|---|---|
| the digest | 44 bytes for each id, and 16 for each group of up to 320 of its clients |
| the reply of an equal map | 9 bytes |
| a missing add | at most its own delta |
| any other difference in a group | the deletions of that group, up to 5 kB |

With 100,000 clients from 20 ids, after as many deletions, equal maps exchange under 1 % of the
state, and ten scattered changes under 5 %. If most ids have only a few clients, the digest is about
as large as the state."""

PAGES: Final = (
    Page(
        "api/node.md",
        "Nodes and scopes",
        "Node Scope",
        before=(
            "`Node` and `Scope` also have methods for [messaging](messaging.md), "
            "[presence](presence.md) and [monitoring](monitoring.md)."
        ),
    ),
    Page(
        "api/messaging.md",
        "Messaging methods",
        "Node.subscribe Node.publish Node.publish_nowait Node.request Node.send Node.client",
        before=("`Node` and `Scope` both have these methods."),
    ),
    Page(
        "api/presence.md",
        "Presence methods",
        "Node.members Node.count Node.local_members Node.watch Node.watch_channels Node.met "
        "Node.wait_for Node.join Node.leave Node.join_many Node.leave_many Node.channels "
        "Node.local_channels Node.add_channel Node.del_channel Node.token Node.synced "
        "Node.converged",
        before=("`Node` and `Scope` both have these methods."),
    ),
    Page(
        "api/clients.md",
        "Clients",
        "Client Subscription",
    ),
    Page(
        "api/messages.md",
        "Messages and receipts",
        "Message Replied Receipt Outcome Exit Address Codec",
    ),
    Page(
        "api/members.md",
        "Members and names",
        "Member Watch Snapshot Change Cause ChannelWatch ChannelChange Token names.quote "
        "names.unquote",
    ),
    Page(
        "api/monitoring.md",
        "Peers and statistics",
        "Node.stats Node.events Peer Stats Events NodeId metrics.NodeCollector",
        before=(
            "`Node` and `Scope` both have `stats` and `events`. [Counters](../counters.md) "
            "explains each name in `Stats.counters`."
        ),
    ),
    Page(
        "api/errors.md",
        "Errors",
        "CrdtPubSubError BindError StorageError ClosedError ConfigError DrainError "
        "ForkedError InvalidNameError NoMembersError NotSeenError PayloadError "
        "PayloadTooLargeError QueueFullError RemoteError UnreachableError UnsavedJobsError "
        "WouldBlockError",
    ),
    Page(
        "api/blocking.md",
        "Blocking classes",
        "SyncNode SyncScope SyncClient SyncSubscription SyncWatch SyncChannelWatch SyncEvents",
        before=(
            "Each class has the methods of the asyncio class without `Sync` in its name, with "
            "the same arguments, results and errors. Call them without `await`, and use `with` "
            "and `for` instead of `async with` and `async for`. Where a task would wait, the "
            "thread blocks."
        ),
    ),
    Page(
        "api/coordination.md",
        "Coordination",
        "coordination.Election coordination.SyncElection coordination.owner "
        "coordination.request_all coordination.request_each",
    ),
    Page(
        "api/streams.md",
        "Resumable streams",
        "streams.Streams streams.Writer streams.Entry streams.StreamError "
        "streams.SyncStreams streams.SyncWriter",
    ),
    Page(
        "api/channel-map.md",
        "The map without a network",
        "ChannelMap",
        after=CHANNEL_MAP_COSTS,
    ),
    Page(
        "api/asgi.md",
        "ASGI",
        "asgi.Channels asgi.Join asgi.Leave asgi.Presence asgi.Push asgi.PushError "
        "asgi.TestClient asgi.node_lifespan",
    ),
    Page(
        "api/backends.md",
        "Framework backends",
        "django.ChannelLayer django.PubSubChannelLayer django.get_user "
        "socketio.AsyncManager socketio.Manager broadcaster.Backend",
    ),
    Page(
        "api/testing.md",
        "Testing and simulation",
        "testing.private_cluster sim.World sim.Weather sim.CALM sim.CutMode sim.Violation "
        "sim.run_world sim.Fault sim.Summary",
    ),
    Page(
        "events.md",
        "Events",
        "PeerUp PeerDown PeerLeft BrokerChanged NameShared Unanswered Claimed Rejected "
        "Refused Gap Lost SlowConsumer SlowWatcher LimitReached Missed Notice",
        before=("`async for event in node.events()` yields the events below. See `Node.events`."),
    ),
)

CONSTRUCTED: Final = ("Codec", "PushError", "Weather")
"""The dataclasses and errors that users create. The others show no constructor."""

ONLY_MEMBERS: Final = {
    "World": (
        "join update leave remove add_channel del_channel open_scope close_scope publish "
        "received channels members views states exits number digest "
        "run_for run_until run_until_quiet run_until_idle at later "
        "add_node crash vanish goodbye restart pause resume throttle unthrottle "
        "partition cut heal reset lag unlag"
    ),
    "Weather": "",
    "Summary": "",
}
"""The classes whose other methods are internal, although they begin with no underscore."""
