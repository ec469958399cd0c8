"""Compares the nodes' links, to find the running nodes that cannot exchange messages.

Only nodes that have answered the survey count, so a dead or frozen node is never a partition.
"""

import asyncio
from collections.abc import Collection, Iterable
from itertools import combinations
from typing import Final, NamedTuple

from crdtpubsub import Node, NodeId
from crdtpubsub._api.for_integrations import RECONNECT_TRIPS, survey_nodes, with_round_trips
from crdtpubsub._runtime.io.isolation import PATIENCE_S
from crdtpubsub._runtime.operations.surveys import NodeReport
from crdtpubsub._util.system import monotonic

CONFIRM_S: Final = 3.0
"""A link that stays broken for this long is not merely reconnecting."""
ANSWER_S: Final = 2.0
REPEAT_S: Final = 0.5
NAMED_MAX: Final = 5

Pair = tuple[NodeId, NodeId]
"""Two nodes, sorted."""


class Partition(NamedTuple):
    """No node of one group exchanges messages with a node of the other."""

    nodes: list[NodeReport]
    others: list[NodeReport]
    one_way: bool  # `others` can open connections to `nodes`, but not the reverse

    def __str__(self) -> str:
        if self.one_way:
            return f"{names(self.nodes)} cannot connect to {names(self.others)}; the reverse works"
        return f"{names(self.nodes)} and {names(self.others)} cannot reach each other"


def names(nodes: list[NodeReport]) -> str:
    labels = [f"{node.name} ({node.node[:8]})" for node in nodes[:NAMED_MAX]]
    if len(nodes) > NAMED_MAX:
        labels.append(f"{len(nodes) - NAMED_MAX} more")
    return labels[0] if len(nodes) == 1 else f"[{', '.join(labels)}]"


def _gauge(report: NodeReport, name: str) -> int | None:
    return None if report.reply is None else dict(report.reply.gauges).get(name)


def broken_pairs(reports: list[NodeReport]) -> set[Pair]:
    """Return the pairs that lack a link in either direction, without commands and closing nodes."""
    replies = {
        report.node: report.reply
        for report in reports
        if report.reply is not None
        and not (_gauge(report, "observer") or _gauge(report, "closing"))
    }
    pairs: set[Pair] = set()
    for node, reply in replies.items():
        assert reply.links is not None
        unreached = replies.keys() - set(reply.links.working)
        pairs.update([(min(node, peer), max(node, peer)) for peer in unreached if peer != node])
    return pairs


def without_starting(pairs: Iterable[Pair], reports: list[NodeReport]) -> set[Pair]:
    starting = set()
    for report in reports:
        age_us = _gauge(report, "age_us")
        if age_us is not None and age_us < 1e6 * PATIENCE_S:
            starting.add(report.node)
    return set(filter(starting.isdisjoint, pairs))


def group(pairs: Collection[Pair], reports: list[NodeReport]) -> list[Partition]:
    """Merge the nodes that miss the same peers into groups."""
    unreached: dict[NodeId, set[NodeId]] = {}
    for one, other in pairs:
        unreached.setdefault(one, set()).add(other)
        unreached.setdefault(other, set()).add(one)
    groups: dict[frozenset[NodeId], list[NodeReport]] = {}
    for report in sorted(reports, key=lambda report: (report.name, report.node)):
        if report.node in unreached:
            groups.setdefault(frozenset(unreached[report.node]), []).append(report)
    return [
        _with_direction(nodes, others)
        for nodes, others in combinations(groups.values(), 2)
        if others[0].node in unreached[nodes[0].node]
    ]


def _with_direction(nodes: list[NodeReport], others: list[NodeReport]) -> Partition:
    there = _connects(nodes, others)
    back = _connects(others, nodes)
    if there is None or back is None or there == back:
        return Partition(nodes, others, one_way=False)
    if there:
        return Partition(others, nodes, one_way=True)
    return Partition(nodes, others, one_way=True)


def _connects(nodes: list[NodeReport], others: list[NodeReport]) -> bool | None:
    """Return whether any of `others` accepts a connection of `nodes`; None if that is unknown."""
    accepted: set[str] = set()
    for node in nodes:
        if node.reply is None or node.reply.links is None:
            return None
        accepted.update(node.reply.links.unanswered)
    return any(other.endpoint in accepted for other in others)


async def find_partitions(node: Node) -> list[Partition]:
    """Survey the cluster until each link that is broken now has recovered, or stays broken."""

    async def survey() -> list[NodeReport]:
        return await survey_nodes(node, ANSWER_S, same_host=False, census=False, links=True)

    pairs = broken_pairs(await survey())
    confirmed_at = monotonic() + with_round_trips(node, CONFIRM_S, RECONNECT_TRIPS)
    while pairs:
        await asyncio.sleep(REPEAT_S)
        reports = await survey()
        pairs &= broken_pairs(reports)
        if monotonic() >= confirmed_at and pairs == without_starting(pairs, reports):
            return group(pairs, reports)
    return []
