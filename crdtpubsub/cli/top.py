"""`crdtpubsub top`: ask every node for its statistics, live. `top_screen.py` draws them.

Each update surveys the cluster, and gets one `NodeReport` for each node, first for `top`'s own. A
report's `reply` is None if that node has not answered. Otherwise it has the node's `counters`, its
`busiest` channels, and its `gauges`, among them:

    own_members   the memberships of its own clients
    clock_us      its clock, for computing rates between two replies
    delay_us      how late its timers have recently run
    counted_us    for how long it has counted the messages in `busiest`

A reply omits the numbers that are 0, so they are read through a `Counter`.
"""

import asyncio
from collections import Counter, defaultdict
from typing import Any, Final

from crdtpubsub import Node, Scope
from crdtpubsub._api.for_integrations.access import with_round_trips
from crdtpubsub._api.for_integrations.starting import catch_up
from crdtpubsub._api.for_integrations.survey import survey_nodes
from crdtpubsub._api.types import process_fields
from crdtpubsub._protocol.wire.messages import StatsReply
from crdtpubsub._runtime.operations.surveys import NodeReport
from crdtpubsub._util.system import monotonic
from crdtpubsub.cli.cluster_options import expects_peers
from crdtpubsub.cli.options import Subparsers, number, whole
from crdtpubsub.cli.output import print_json
from crdtpubsub.cli.partitions import broken_pairs, group, without_starting
from crdtpubsub.cli.peer_waits import wait_for_peers
from crdtpubsub.cli.scopes import add_scope, joined_scope, warn_if_unopened
from crdtpubsub.cli.session import Session
from crdtpubsub.cli.verbs import add_verb
from crdtpubsub.names import DEFAULT_SCOPE
lazy from crdtpubsub.cli.top_screen import Sample, draw

CHANNELS_SHOWN: Final = 20
ANSWER_S: Final = 2.0
"""How long to wait for statistics. `_lag_ms` waits at least as long, to allow a round of gossip."""

_DROPS: Final = (
    "mailbox_dropped",
    "expired",
    "publications_refused",
    "publications_unsent",
    "publications_returned",
)
RATES: Final = {
    "messages_in_per_s": ("publications_received", "confirmed_received", "jobs_received"),
    "messages_out_per_s": ("publications_sent", "confirmed_delivered", "jobs_sent"),
    "bytes_in_per_s": ("transport_bytes_in",),
    "bytes_out_per_s": ("transport_bytes_out",),
    "dropped_per_s": _DROPS,
    "dropped_by_clients_per_s": ("mailbox_dropped",),
    "expired_per_s": ("expired",),
}
"""Each rate is that of the sum of these counters."""


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "top", _run,
        summary="show the traffic, drops and state of every node, live",
        description="Show a live table of all nodes until Ctrl-C, with the state, traffic and "
        "dropped messages of each node. The manual explains the columns of top. The "
        "screen also shows the busiest and the largest channels, and two figures about `top` "
        "itself. `frames/s` counts the packets that `top` receives. `lag` is the time that `top` "
        "needs to check that its member lists match those of the other nodes. If you pass --count "
        "and set seeds or a broker, the exit code is 1 when no other node answers.",
        examples="top\ntop --every 0.5\ntop --json --count 1",
    )  # fmt: skip
    parser.add_argument(
        "--every", type=number(0.1, 60), default=1.0, metavar="S",
        help="seconds between two updates, 0.1 to 60 (default: 1)",
    )  # fmt: skip
    parser.add_argument("--count", type=whole(1), metavar="N", help="stop after N updates")
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    every_s: float = args.every
    async with joined_scope(session, lists_channels=True) as scope:
        node = scope.node

        def lag_max_s() -> float:
            return with_round_trips(node, max(every_s, ANSWER_S))

        async def ask() -> list[NodeReport]:
            # A node counts its messages by channel only on request, for `count_s`. That time must
            # last until the next survey. `census` would also make each node count all members.
            count_s = every_s + lag_max_s() + with_round_trips(node, ANSWER_S)
            return await survey_nodes(
                node, ANSWER_S, same_host=False, census=False, count_s=count_s, links=True
            )

        # With --count and a seed or a broker, it is an error if no other node answers.
        needs_peers = bool(args.count and expects_peers(args))
        await wait_for_peers(node, session, needed=needs_peers)
        warn_if_unopened(scope, session)
        before = await ask()
        updates = 0
        while args.count is None or updates < args.count:
            await asyncio.sleep(every_s)
            reports, lag_ms = await asyncio.gather(ask(), _lag_ms(node, lag_max_s()))
            sample = _sample(scope, args.scope, before, reports, lag_ms)
            _show(sample, args.scope or DEFAULT_SCOPE, as_json=args.json)
            before = reports
            updates += 1
    return 0


async def _lag_ms(node: Node, within_s: float) -> float | None:
    """Return how long it takes until this node's members match its peers'; None after a timeout."""
    began_at = monotonic()
    if not await catch_up(node, within_s):
        return None
    return round((monotonic() - began_at) * 1000, 1)


def _sample(
    scope: Node | Scope,
    scope_name: str | None,
    before: list[NodeReport],
    reports: list[NodeReport],
    lag_ms: float | None,
) -> Sample:
    """Build one update from the latest `reports`, and from those `before` them."""
    counts = {channel: scope.count(channel) for channel in scope.channels()}
    largest = sorted(counts, key=lambda channel: (-counts[channel], channel))[:CHANNELS_SHOWN]
    previous = {report.node: report.reply for report in before}
    own, *others = reports
    others.sort(key=lambda report: report.node)
    replies = [report.reply for report in reports if report.reply is not None]
    return {
        "nodes": [_node(report, previous.get(report.node)) for report in others],
        "observers": len(replies),  # the nodes whose opinions `seen_as` counts
        "partitions": _partitions(before, reports),
        "channels": len(counts),
        "memberships": sum(counts.values()),
        "largest": {channel: counts[channel] for channel in largest},
        "busiest": _busiest(replies, scope_name, counts),
        "frames_per_s": _rate(previous[own.node], own.reply, ("frames",)) or 0.0,
        "lag_ms": lag_ms,
    }


def _partitions(before: list[NodeReport], reports: list[NodeReport]) -> list[dict[str, Any]]:
    pairs = without_starting(broken_pairs(before) & broken_pairs(reports), reports)
    return [
        {
            "nodes": [report.node for report in partition.nodes],
            "others": [report.node for report in partition.others],
            "one_way": partition.one_way,
            "words": str(partition),
        }
        for partition in group(pairs, reports)
    ]


def _node(report: NodeReport, before: StatsReply | None) -> dict[str, Any]:
    reply = report.reply
    counters = Counter(dict(reply.counters if reply else ()))
    gauges = Counter(dict(reply.gauges if reply else ()))
    levels = {
        "members": gauges["own_members"],
        "websockets": counters["browser_sockets"],
        "dropped": sum([counters[name] for name in _DROPS]),
        "queued_bytes": counters["outboxes_bytes"] + counters["mailbox_bytes"],
        "io_delay_ms": round(gauges["delay_us"] / 1000, 1),
    }
    return {
        "name": report.name,
        "node": report.node,
        "state": report.state,
        "linked": report.linked,
        **process_fields(report.process),
        "answered": reply is not None,
        # How many nodes consider this one a suspect, and how many down.
        "seen_as": {state: report.opinions[state] for state in ("suspect", "down")},
        **(levels if reply else dict.fromkeys(levels)),  # without a reply, each is None
        **{rate: _rate(before, reply, names) for rate, names in RATES.items()},
    }


def _rate(
    before: StatsReply | None, reply: StatsReply | None, names: tuple[str, ...]
) -> float | None:
    """Return the growth of these counters per second, by the clock of the node that counts them."""
    if before is None or reply is None:
        return None
    old = Counter(dict(before.counters + before.gauges))
    new = Counter(dict(reply.counters + reply.gauges))
    growth = max(0, sum([new[name] - old[name] for name in names]))
    return round(1e6 * growth / max(1, new["clock_us"] - old["clock_us"]), 1)


def _busiest(
    replies: list[StatsReply], shown_scope: str | None, members: dict[str, int]
) -> list[dict[str, Any]]:
    """Rank the channels of the scope `shown_scope`, or of all scopes if that is None.

    `members` has the member counts in the scope `shown_scope`, or else in the default scope.
    """
    messages_per_s = defaultdict[tuple[str, str], float](float)  # by scope and channel
    bytes_per_s = defaultdict[tuple[str, str], float](float)
    for reply in replies:
        counted_us = max(1, dict(reply.gauges).get("counted_us", 0))
        for scope, channel, messages, size_bytes in reply.busiest:
            if shown_scope is not None and scope != shown_scope:
                continue
            messages_per_s[scope, channel] += 1e6 * messages / counted_us
            bytes_per_s[scope, channel] += 1e6 * size_bytes / counted_us
    ranked = sorted(messages_per_s, key=lambda key: (-messages_per_s[key], key))
    return [
        {
            "scope": scope,
            "channel": channel,
            "members": members.get(channel, 0) if shown_scope or scope == DEFAULT_SCOPE else None,
            "messages_per_s": round(messages_per_s[scope, channel], 1),
            "bytes_per_s": round(bytes_per_s[scope, channel], 1),
        }
        for scope, channel in ranked[:CHANNELS_SHOWN]
    ]


def _show(sample: Sample, scope_name: str, *, as_json: bool) -> None:
    if as_json:
        print_json(sample)
    else:
        draw(sample, scope_name)
