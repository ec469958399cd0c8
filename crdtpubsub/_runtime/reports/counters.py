"""What each counter of `Stats.counters` counts.

The help texts of `metrics.py` and the page docs/reference/counters.md come from `TOPICS`. To add a
counter, add a row to a table; to add a topic, list its table in `TOPICS`. Then run
docs/generate_reference.py. tests/project/test_counter_names.py reads the source, and fails if a
counter is missing here or unused.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Final, get_args

from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.wire.errors import Reason
from crdtpubsub._runtime.reports.browser_counters import BROWSER_MEANINGS
from crdtpubsub._runtime.reports.notices import LIMITS

_MESSAGES: Final = {
    "publications": "Messages that this node published or sent without `confirm=`.",
    "delivered": (
        "Messages put into the queues of clients of this node; a message for several clients "
        "counts once for each."
    ),
    "mailbox_dropped": "Messages dropped because the queue of a client of this node was full.",
    "mailbox_bytes": "Bytes of messages that clients of this node have not read yet.",
    "expired": (
        "Messages dropped because they were older than `max_age_s`, and requests that were still "
        "unread at their timeout."
    ),
    "publications_received": (
        "Messages without `confirm=`, and replies, received from peers; jobs are not included."
    ),
    "publications_lost": (
        "Messages that peers sent or held for this node and that were never delivered here."
    ),
    "gaps_signalled": (
        "Times that this node may have missed messages, and called `on_gap` of its clients."
    ),
    "publications_nobody": (
        "Messages and requests from peers for which this node had no receiver. This is normal just "
        "after a client has left."
    ),
    "publications_late": (
        "Messages ignored because their frame was late (see `late_frame`). The sender resends "
        "them, or they also count as lost."
    ),
    "jobs_waiting": "Jobs and requests that this node owns, and has not lent to a worker.",
    "jobs_lent": "Times that this node gave a job to a worker, on any node.",
    "jobs_sent": "Jobs without `confirm=` that this node lent to the workers of peers.",
    "jobs_received": "Jobs from peers that this node put into the queues of its workers.",
    "jobs_finished": (
        "Jobs of this node that a worker has finished, or that expired or were purged in its queue."
    ),
    "jobs_failed": "Runs of this node's jobs that have failed, or whose worker was lost.",
    "jobs_given_up": "Jobs that this node gave up, after three failures or for lack of a worker.",
    "jobs_recalled": "Unread jobs that came back to this node, for another worker.",
    "jobs_refused": "Jobs that came back to this node, because their worker was full or had left.",
    "jobs_backed_up": "Copies of waiting jobs that this node sent to another node.",
    "jobs_backups_refused": "Copies of other nodes' jobs that this node had no room or use for.",
    "jobs_overflows": (
        "Times that a peer's records about jobs exceeded a limit of this node. Both nodes then "
        "repeat their state."
    ),
    "jobs_adopted": "Jobs that this node took over from another node, or from the disk.",
    "jobs_limit_waits": "Times that a publisher waited at `Config.jobs_bytes_max`.",
    "waited_for_reader": "Messages that waited until a slow subscriber had room.",
    "credits_lapsed": (
        "Times that a publisher did not answer in time when a worker of this node was free, and "
        "so lost its turn."
    ),
    "publications_returned": (
        "Direct messages of this node that are lost, because their client had closed or left."
    ),
}

_BUFFERS: Final = {
    "publications_sent": (
        "Messages without `confirm=`, and replies, sent to peers; a message for several peers "
        "counts once for each, and jobs are not included."
    ),
    "publications_acknowledged": (
        "Messages of `publications_sent` that the peers have acknowledged."
    ),
    "publications_resent": "Messages sent again after a lost frame or a broken connection.",
    "publications_refused": (
        "Messages not queued for a peer, because it has no link or reads too slowly."
    ),
    "publications_unsent": (
        "Messages lost because they were still queued or held when this node gave up on them or on "
        "their peer."
    ),
    "publications_unacknowledged": (
        "Messages in flight when this node gave up on a peer; they may have arrived."
    ),
    "dropped_publications": "Messages that a full send buffer refused, plus `publications_unsent`.",
    "publications_held": "Messages held for peers without a connection, counted once for each.",
    "outbox_bytes": "Bytes in the send buffers; a message for several peers counts once for each.",
    "outboxes_bytes": "Bytes of memory that the send buffers use; each message counts once.",
    "waited_in_line": "Messages that had to wait for space in a full send buffer (backpressure).",
    "stalled": (
        "Times that publishers stopped waiting at a send buffer's high-water mark, because it made "
        "no progress for `Config.publish_stall_s`."
    ),
}

# The help text of each `confirmed_<kind>` is `_ASKED`, continued by the row for that kind.
_ASKED: Final = "Messages with `confirm=`, requests, and remote joins and removals "
_OUTCOMES: Final = {
    "queued": "that ended as `queued`. That outcome is never final, so this counter stays 0.",
    "delivered": "that a peer accepted. A request counts when the peer replies or discards it.",
    "refused": "that a peer refused, or that this node gave up before it sent them.",
    "unknown": "that a peer did not answer in time; they may have arrived.",
}
_OUTCOME_KINDS: Final = [outcome.partition(":")[0] for outcome in Outcome]  # without ":<reason>"

_CONFIRMATIONS: Final = {
    "confirmed": "Messages published or sent by this node with `confirm=`.",
    "confirmed_received": (
        "Messages with `confirm=`, requests, remote joins and removals, and notices of discarded "
        "requests, received from peers."
    ),
    "picked_again": (
        "Times that this node offered a `confirm=` message to another member of a queue group, "
        "because the previous member did not take it."
    ),
    **{f"confirmed_{kind}": _ASKED + _OUTCOMES[kind] for kind in _OUTCOME_KINDS},
}

_REQUESTS: Final = {
    "requests": "Requests that this node made; each attempt with another member counts again.",
    "replies": "Replies that reached a waiting caller on this node.",
    "replies_late": (
        "Replies, and notices of discarded requests, that arrived when the caller no longer waited."
    ),
    "requests_received": "Requests from peers for a client of this node.",
    "replies_sent": "Replies that this node queued for peers.",
    "replies_for_nobody": (
        "Replies not sent, because the request had timed out or the caller's node was gone."
    ),
    "requests_discarded": (
        "Requests for which this node notified the caller that no reply will come, for example "
        "because the client closed."
    ),
}

_TRANSPORT: Final = {
    "frames": (
        "Frames received and decoded, except those that carry only an unfinished part of a long "
        "record."
    ),
    "transport_frames_in": "Frames received from ZeroMQ or the broker, before decoding.",
    "transport_frames_out": "Frames handed to ZeroMQ or the broker.",
    "transport_bytes_in": "Bytes received from ZeroMQ or the broker.",
    "transport_bytes_out": "Bytes handed to ZeroMQ or the broker.",
    "transport_strangers_refused": (
        "Incoming connections refused, because their secret is wrong or missing."
    ),
    "transport_strangers_broke_off": (
        "Incoming connections that closed or timed out during the handshake. Port probes, such as "
        "TCP health checks, are a harmless cause."
    ),
    "transport_handshakes_failed": (
        "Outgoing connections whose handshake failed, for example because the secrets differ."
    ),
    "transport_refused": (
        "Checks that found no process listening at an endpoint. This is normal after a peer has "
        "ended, or before a seed has started."
    ),
    "transport_checks_skipped": (
        "Checks of an endpoint that were skipped, because too many were running. A crashed peer "
        "then takes longer to detect."
    ),
    "transport_paths_restored": (
        "Times that this node recreated its `ipc://` socket file, which another program had "
        "deleted."
    ),
    "transport_oversized": (
        "Frames not sent because they exceeded the maximum size. This indicates a bug in the "
        "library."
    ),
    "redialled": (
        "Times that this node replaced a connection, or an attempt to connect, that got no answer."
    ),
    "links_freed": (
        "Connections to down peers that this node closed to free file descriptors; raise `ulimit "
        "-n`."
    ),
}

_BROKER: Final = {
    "broker_disconnected": "Whether this node has a broker, and no connection to it: 1 or 0.",
    "transport_broker_connects": "Successful connections to the broker, including the first.",
    "transport_broker_failures": "Failed attempts to connect to the broker, and lost connections.",
    "transport_broker_foreign": (
        "Messages from the broker that were dropped because they came from another program, or "
        "from a node with another secret."
    ),
    "transport_broker_replayed": (
        "Encrypted messages from the broker that were dropped because they arrived twice or out of "
        "order."
    ),
}

_DROPPED: Final = "Frames dropped because "
_MALFORMED: Final[Mapping[Reason, str]] = {
    "header": "their header or size is invalid, as in data from another program.",
    "version": "they have an incompatible version of the wire protocol.",
    "cluster": "they come from a cluster with another name.",
    "body": "their content is invalid.",
    "record": "they completed a long record that could not be decoded.",
}

_IGNORED: Final = {
    "late_frame": (
        "Frames that arrived out of order, or from a connection that had been replaced. A few are "
        "normal after a reconnect."
    ),
    "misdirected": (
        "Frames ignored because they were addressed to another node, usually an earlier process at "
        "this endpoint."
    ),
    "after_goodbye": "Frames ignored because their sender had already left the cluster.",
    "from_stranger": (
        "Messages and other records ignored because their sender was not a known peer. A few are "
        "normal while nodes connect."
    ),
    "chunks_orphaned": (
        "Parts of a long record ignored because they were duplicates, were late, or their "
        "beginning was missing."
    ),
    "chunk_alone": (
        "Parts of a long record that bypassed reassembly and were ignored. Anything but 0 "
        "indicates a bug in the library."
    ),
    **{f"frames_malformed_{x}": _DROPPED + _MALFORMED[x] for x in get_args(Reason)},
}

_DISCOVERY: Final = {
    "seeds_gone": (
        "Addresses that disappeared from the seeds, for example from a DNS answer. This is normal "
        "when nodes stop."
    ),
    "lookups_hung": "DNS lookups that had no answer after several seconds; check the resolver.",
    "self_dial": (
        "Connections that led back to this node. This is normal if the seeds include the node "
        "itself."
    ),
    "endpoints_refused": "Endpoints that this node did not connect to, because they are not valid.",
    "loopback_refused": (
        "Times that this node, which advertises a routable address, refused to connect to a "
        "loopback or `ipc://` endpoint that another node named."
    ),
    "welcomes_refused": (
        "Handshake requests left unanswered, because one node sent too many within a second. A few "
        "are normal after this node was paused."
    ),
    "answers_of_others": (
        "Handshake answers ignored because another node had already answered on that connection."
    ),
    "relay_admitted": (
        "Peers that this node admitted on an answer that another node relayed, before it had a "
        "direct connection."
    ),
}

_FAILURES: Final = {
    "indirect": (
        "Times that this node asked other nodes to probe a peer that had not answered it directly."
    ),
    "relayed_on": (
        "Requests to probe a peer that this node forwarded to another node, because it has no "
        "working link to that peer."
    ),
    "refuted": (
        "Times that this node announced that it is alive, because a peer suspected it. Steady "
        "growth indicates overload or packet loss."
    ),
    "refutation_heard": (
        "Times that this node learned from a third node that a peer has refuted a suspicion."
    ),
    "slept": (
        "Times that this node did not run for long enough that peers may have marked it down, as "
        "in a paused process or a suspended machine."
    ),
    "returned": "Peers that were down and reconnected. For messages, see `publications_returned`.",
    "peers_crashed": "Peers of a mesh whose process ended without a goodbye.",
    "purged": (
        "Peers that this node forgot, because they left, were replaced, stayed down too long, or "
        "had to make room for a new one."
    ),
    "restored": "Forgotten peers that this node added again, because a frame from them arrived.",
    "goodbye_relayed": "Peers whose graceful shutdown this node learned of from a third node.",
    "fact_refused": (
        "Updates of a peer's details ignored because their version (incarnation) was implausibly "
        "high. Check that peer for a bug."
    ),
    "fact_undone": (
        "Times that this node lowered the stored version (incarnation) of a peer's details, "
        "because that peer repeatedly answered with a lower one."
    ),
}

_MEMBERSHIP: Final = {
    "watch_resyncs": "Readers of `watch()` that were too slow and got a fresh snapshot.",
    "invites_accepted": (
        "Joins of clients of this node that a peer requested and this node performed."
    ),
    "invites_nobody": (
        "Joins that a peer requested for a client that does not exist here, or cannot join."
    ),
    "pipe_writes": (
        "Batches of joins and leaves that this node wrote into the pipes of peers on its host."
    ),
    "pipe_fallbacks": (
        "Batches of joins and leaves that a peer's pipe did not take, so that they used the "
        "connection. This is normal for large batches, and after a peer was hidden."
    ),
    "gap_link": (
        "Times that this node compared member lists with a peer at once, because a frame from that "
        "peer was lost."
    ),
    "lagging_repaired": (
        "Times that this node resumed sending joins and leaves to a peer, after the full send "
        "buffer for that peer had drained."
    ),
    "asked_too_early": (
        "Times that a peer answered that it had not yet received the joins or leaves that this "
        "node asked about. This is normal."
    ),
    "births_met": (
        "Memberships replaced by a newer join of the same client, which arrived before the leave "
        "of the older one. This is normal."
    ),
    "births_skipped": (
        "Times that this node skipped sequence numbers for its joins, because a peer reported them "
        "as used (see `claimed`)."
    ),
    "scope_not_open": (
        "Membership records ignored because this node does not have their scope open. A few are "
        "normal after a scope was closed."
    ),
    "marks_of_others": (
        "Records of a sharded scope ignored because this node did not yet know that their sender "
        "has the scope open. A few are normal."
    ),
    "marks_misfit": (
        "Membership records ignored because their kind does not fit the kind of scope, full or "
        "sharded, that they were sent to."
    ),
}

_WARNINGS: Final = {
    "claimed": (
        "Times that a peer reported more joins of this node than this node has made. The peer has "
        "a bug, or forges data."
    ),
    "foreign_claim": "Times that another node advertised the endpoint of this node.",
    "other_version": "Times that this node refused a node that has another wire version.",
    "same_name": "Peers discovered with the same name as another running node.",
    "unanswered": (
        "Endpoints that accepted a connection but did not answer the handshake of this node."
    ),
    "link_stalls": (
        "Times that connections to a peer stalled repeatedly, probably because the network drops "
        "large packets."
    ),
    "slow_reader": "Times that one subscriber slowed the messages of this node for 15 s.",
    "key_without_owner": (
        "Messages with `key=` dropped because no member was known while this node was still "
        "discovering the cluster."
    ),
    "subscribe_skipped": (
        "Times that a peer did not acknowledge a new subscriber without `on_gap` in time, so the "
        "subscriber may have missed messages."
    ),
    "peer_behind": "Times that a peer stayed over 5 s behind the messages of this node for 15 s.",
    "met_incomplete": "Times that peer discovery ended without a node that has not answered.",
    "pipe_revoked": (
        "Times that this node could not apply the changes in its pipe, and fetched them instead."
    ),
    "subscribe_overtaken": (
        "Times that another node removed a member just as a subscriber without `on_gap` joined its "
        "channel here, so the subscriber may have missed messages."
    ),
    "token_unconfirmed": (
        "Times that this node stopped waiting for the changes of a token, because a peer did not "
        "confirm them or their node was not found."
    ),
    "removal_unconfirmed": (
        "Times that a peer did not confirm the removal of its members, so the removal may take "
        "effect late."
    ),
    "removal_incomplete": (
        "Removals that may have missed members, because a node did not report its members."
    ),
    "lasting_unconfirmed": "Times that a peer did not confirm the change of a lasting channel.",
    "lasting_lost": "Scopes that closed with the last copy of their lasting channels.",
    "lasting_full": "Changes of lasting channels that were dropped, far beyond their limits.",
    "removal_overtakes": (
        "Removals sent before the member's node had acknowledged earlier messages, which the "
        "member may therefore miss."
    ),
    "removal_unsent": (
        "Removals that no peer had confirmed when this node closed; the members may remain."
    ),
}
"""The counters of the engine's warnings, except those of limits, which `LIMITS` has."""

# Each report that is passed to the log also counts as `noted_<kind>`. Most kinds have a counter of
# their own, which the `noted_` counter only repeats: see `_LOG_REPEATS`.
_PRECAUTIONS: Final = {
    "noted_address_lost": "Times that this machine lost the address that this node advertises.",
    "noted_unresolved": (
        "Times that the host name of a seed or a peer stopped resolving, or did not resolve at "
        "first."
    ),
    "noted_unanswered": (
        "The events of `unanswered`, plus outgoing connections on which the other side sent no "
        "ZeroMQ greeting."
    ),
    "noted_handshake_failed": (
        "Times that this node reported a failed handshake of an outgoing connection, usually "
        "because the secrets differ."
    ),
    "noted_stranger_refused": (
        "Times that this node reported the rejection of an incoming connection, except those in "
        "`noted_key_refused`."
    ),
    "noted_key_refused": (
        "Times that this node reported a wrong secret while it was starting or rotating secrets. "
        "This is normal during a secret rotation."
    ),
    "noted_subscription_dropped": (
        "Subscriptions that were garbage-collected before their first read."
    ),
    "noted_postponed_call_failed": (
        "Calls from a signal handler or a finalizer that had to run later, and then failed."
    ),
    "noted_state_dir_failed": "Times that lasting channels or jobs could not be loaded or saved.",
    "noted_receive_interrupted": (
        "Times that an exception interrupted the processing of a frame, so clients may have missed "
        "messages."
    ),
}
"""The `noted_` counters that do not repeat another counter."""

_LOGGED_LIMITS: Final = ("invites_full", "owner_full", "peers_full", "scope_large")
"""The limits whose reports are also passed to the log."""
_LOG_REPEATS: Final = {
    f"noted_{kind}": f"The events of `{kind}`, counted again when they are passed to the log."
    for kind in (*_WARNINGS, *_LOGGED_LIMITS)
    if f"noted_{kind}" not in _PRECAUTIONS
}

_STEPS: Final = {
    "answers": "answering confirmed messages",
    "assemblies": "dropping the unfinished long records of peers that are gone",
    "close": "closing the node",
    "dial": "opening or closing a connection",
    "drain": "starting to drain the node",
    "end": "ending the I/O thread",
    "fan_out": "putting messages into the queues of clients",
    "fork": "pausing the I/O thread for a fork",
    "frame": "processing a received frame",
    "pipes": "opening, closing or reading the pipes between the nodes of this host",
    "hosts": "checking whether unresponsive peers are only paused",
    "lead": "choosing whether the I/O thread or the event loop receives frames",
    "link": "handling a change of a connection",
    "names": "resolving the host names of peers",
    "notes": "logging a warning or a peer's change of state",
    "notices": "emitting periodic events and warnings",
    "overflowed": "ending the memberships of a closed client",
    "poll": "waiting for network events",
    "requests": "discarding expired or abandoned requests",
    "seeds": "refreshing the seeds and the address of this node",
    "send": "sending frames",
    "state_dir": "checking the state directory",
    "taken": "acknowledging received frames",
    "tick": "running timers",
    "transport": "running the transport",
    "wake": "waking the callers that wait",
}
"""The labels by which `Failures` counts errors, and the work of the I/O thread that each names."""

_ERRORS: Final = {
    "internal_errors": (
        "Errors of this library; each dropped one item of work, and the log has the traceback."
    ),
    "recovered": (
        "Times that this node repaired its state after an exception, such as `KeyboardInterrupt`, "
        "interrupted an operation."
    ),
    **{f"internal_errors_{step}": f"Internal errors while {x}." for step, x in _STEPS.items()},
}

TOPICS: Final[Mapping[str, Mapping[str, str]]] = {
    "Messages": _MESSAGES,
    "Browsers": BROWSER_MEANINGS,
    "Send buffers": _BUFFERS,
    "Confirmed messages": _CONFIRMATIONS,
    "Requests": _REQUESTS,
    "Connections and traffic": _TRANSPORT,
    "Broker": _BROKER,
    "Limits": {limit: f"Times that {text}." for limit, text in LIMITS.items()},
    "Ignored data": _IGNORED,
    "Discovery": _DISCOVERY,
    "Failure detection": _FAILURES,
    "Membership": _MEMBERSHIP,
    "Warnings": _WARNINGS | _PRECAUTIONS | _LOG_REPEATS,
    "Internal errors": _ERRORS,
}
"""Heading in the reference -> counter -> its meaning. Backticks mark code."""

MEANINGS: Final[Mapping[str, str]] = {
    name: meaning for topic in TOPICS.values() for name, meaning in topic.items()
}
"""Each key of `Stats.counters` -> what it counts."""

COUNTED: Final = tuple(name for name in MEANINGS if not name.startswith("transport_broker_"))
"""The counters that every node has from its start. A broker's transport adds its own.

They start at 0 instead of appearing with their first event. Otherwise a monitoring system would see
no growth from 0 to 1, and an alert would miss that event.
"""


class Counters(Counter[str]):
    """A `Counter` whose `+=` takes half the time."""

    # `Counter` defines `__delitem__` in Python. CPython has one slot for deleting and assigning an
    # item, so that method slows down each assignment too. The method of `dict` does not.
    __delitem__ = dict.__delitem__  # type: ignore[assignment]
