"""`crdtpubsub doctor`: find out why two nodes do not see each other."""

from __future__ import annotations

import argparse
import asyncio
from collections import Counter
from typing import Final

from crdtpubsub import Address, Events, Node, Outcome, Peer, Unanswered, system
from crdtpubsub.cli.options import Subparsers
from crdtpubsub.cli.output import print_json, print_line
from crdtpubsub.cli.probe import Seen, probe
from crdtpubsub.cli.session import (
    add_verb,
    cluster_of,
    make_node,
    patience_s,
    secret_of,
    seeds_of,
)
from crdtpubsub.discovery import default_secret, rendezvous
from crdtpubsub.system import monotonic
from crdtpubsub.transport.endpoints import is_for_this_host

POLL_S: Final = 0.05
PROBE_S: Final = 2.0 + system.REFUSAL_DELAY_S
SETTLE_S: Final = 1.0
"""All nodes are met if no new one appears for this time. Another cluster is tried as long."""
LARGE_BYTES: Final = 12_000
"""A message that fills a packet on any network, also with jumbo frames."""


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "doctor", _run,
        summary="diagnose why nodes do not discover each other",
        description="Connect to each ENDPOINT (or --seed), then join the cluster, and report every "
        "problem. Use the same options as the node that finds no others. With --bind on the "
        "address that other nodes have as a seed, it also reports what is wrong with the nodes "
        "that connect to it. Exit 0: no problem was found.",
        examples="doctor\n"
        "doctor tcp://10.0.0.5:7400 dns://fleet:7400\n"
        "doctor tcp://10.0.0.5:7400 --bind 'tcp://10.0.0.9:*' --secret-file key",
    )  # fmt: skip
    parser.add_argument(
        "endpoints", metavar="ENDPOINT", nargs="*",
        help="a node that does not appear, as tcp://host:port or dns://name:port",
    )  # fmt: skip


class _Findings:
    """Print each finding once, as soon as it is known."""

    def __init__(self, *, as_json: bool) -> None:
        self.wrong = 0
        self._as_json = as_json
        self._reported: set[tuple[str, str]] = set()

    def report(self, about: str, finding: str, words: str, *, ok: bool = False) -> None:
        """Print a finding. `finding` is a fixed word for programs, `words` the explanation."""
        if (about, finding) in self._reported:
            return
        self._reported.add((about, finding))
        self.wrong += not ok
        if self._as_json:
            print_json({"about": about, "finding": finding, "ok": ok, "words": words})
        else:
            print_line(f"{'ok   ' if ok else 'WRONG'} {about}: {words}")


async def _run(args: argparse.Namespace) -> int:
    findings = _Findings(as_json=args.json)
    args.seed = endpoints = seeds_of(args, *args.endpoints)
    secret = bool(secret_of(args) or default_secret(cluster_of(args), endpoints, local=False))
    probes = dict(
        zip(endpoints, await asyncio.gather(*(probe(e, PROBE_S) for e in endpoints)), strict=True)
    )
    candidates = [e for e, seen in probes.items() if _check_probe(findings, e, seen, secret=secret)]
    node = make_node(args, "doctor")
    notices = node.events()
    async with node:
        await _check_own_endpoint(findings, node, endpoints)
        unanswered: dict[str, str] = {}
        reader = asyncio.create_task(_read(notices, unanswered))
        await _wait_for_peers(node, candidates, patience_s(args))
        reader.cancel()
        await _check_peers(findings, node)
        linked = [peer for peer in node.peers() if peer.linked]
        await asyncio.gather(*(_check_path(findings, node, p, patience_s(args)) for p in linked))
        _check_incoming(findings, node)
        silent = [] if linked else candidates
        for endpoint in silent:
            await _diagnose_silent(findings, args, node, endpoint, unanswered.get(endpoint, ""))
        if not linked and not endpoints and args.bind is None:
            _check_directory(findings, cluster_of(args))
    if not linked and not findings.wrong:
        findings.report(
            "cluster", "nobody",
            f"no other node of cluster {cluster_of(args)!r} was discovered within "
            f"{patience_s(args):g} s. Start one on this host, as the same user and with the same "
            f"cluster name and {system.RUNTIME_VARIABLE}, or name a node with --seed",
        )  # fmt: skip
    return 1 if findings.wrong else 0


def _check_probe(findings: _Findings, endpoint: str, seen: Seen, *, secret: bool) -> bool:
    """Report the result of a probe; return whether that node may still answer."""
    if seen.problem:
        findings.report(endpoint, seen.problem, seen.complaint)
        return False
    if (seen.mechanism == "CURVE") == secret:
        return True
    if secret:
        words = "that node uses no secret, and this one does: give both the same secret, or none"
    else:
        words = (
            "that node uses a secret, and this one has none: pass --secret-file, or set "
            "CRDTPUBSUB_SECRET"
        )
    findings.report(endpoint, "secret", words)
    return False


async def _check_own_endpoint(findings: _Findings, node: Node, endpoints: list[str]) -> None:
    """Report whether other nodes can connect to the endpoint that this node advertises."""
    advertised = node.endpoint
    seen = await probe(advertised, PROBE_S)
    if seen.problem:
        findings.report(
            advertised, "advertised",
            "this node advertises this endpoint, which is unreachable even from this host: "
            f"{seen.complaint}. Correct --advertise",
        )  # fmt: skip
    far = [e for e in endpoints if not is_for_this_host(e)]
    if far and is_for_this_host(advertised):
        findings.report(
            advertised, "advertised",
            f"this node advertises this endpoint, and {far[0]} on another host cannot connect to "
            "it: pass --bind or --advertise with an address of this host",
        )  # fmt: skip


async def _read(notices: Events, unanswered: dict[str, str]) -> None:
    async for notice in notices:
        if isinstance(notice, Unanswered):
            unanswered[notice.endpoint] = notice.about


async def _wait_for_peers(node: Node, candidates: list[str], within_s: float) -> None:
    """Wait until all nodes are met and no new one appears, or the time is over."""
    until = monotonic() + within_s
    quiet_since, before = monotonic(), node.peers()
    while (now := monotonic()) < until:
        if (peers := node.peers()) != before:
            quiet_since, before = now, peers
        if now - quiet_since >= SETTLE_S and _all_met(node, candidates):
            return
        await asyncio.sleep(POLL_S)


def _all_met(node: Node, candidates: list[str]) -> bool:
    peers = [peer for peer in node.peers() if peer.state == "alive"]
    if not peers or not all(peer.linked for peer in peers):
        return False
    found = {peer.endpoint for peer in peers}
    return all(endpoint in found or endpoint.startswith("dns:") for endpoint in candidates)


async def _check_peers(findings: _Findings, node: Node) -> None:
    """Report the nodes that were met, those that cannot be reached, and shared names."""
    peers = node.peers()
    for peer in peers:
        if peer.linked:
            findings.report(_label(peer), "met", f"discovered at {peer.endpoint}", ok=True)
            continue
        seen = await probe(peer.endpoint, PROBE_S)
        findings.report(
            _label(peer), "peer_advertised",
            f"this node is running, but advertises {peer.endpoint}, to which this host cannot "
            f"connect{': ' + seen.complaint if seen.complaint else ''}. Messages to it are "
            "refused. Correct its advertise=, or open the firewall",
        )  # fmt: skip
    names = Counter([node.name, *(peer.name for peer in peers)])
    for name, times in sorted(names.items()):
        if times > 1:
            findings.report(
                name, "name_shared",
                f"{times} running nodes have this name. They work, but are indistinguishable in "
                "logs: give each node a unique name",
            )  # fmt: skip


async def _check_path(findings: _Findings, node: Node, peer: Peer, within_s: float) -> None:
    """Report a node that answers a small message, but not a large one. No client receives them."""

    async def answers(size_bytes: int) -> bool:
        nobody = Address(peer.node, f"doctor-{node.id}")
        receipt = await node.send(nobody, bytes(size_bytes), confirm=within_s)
        return receipt.owners[peer.node] is not Outcome.UNKNOWN

    if await answers(1) and not await answers(LARGE_BYTES):
        findings.report(
            _label(peer), "large_packets",
            f"this node answers a small message, but not one of {LARGE_BYTES:,} bytes: the network "
            f"to {peer.endpoint} drops large packets. Lower the MTU of the interfaces to that of "
            "the path, and let ICMP through the firewalls",
        )  # fmt: skip


def _check_directory(findings: _Findings, cluster: str) -> None:
    """Report the other clusters on this host, in one of which the missing nodes may be."""
    local = rendezvous(cluster)
    if others := local.other_clusters():
        findings.report(
            "cluster", "cluster",
            f"no other node of cluster {cluster!r} runs in {local.base}, but there "
            f"are nodes of {', '.join(map(repr, others))}: give all the same cluster=, "
            "CRDTPUBSUB_CLUSTER or --cluster",
        )  # fmt: skip


def _check_incoming(findings: _Findings, node: Node) -> None:
    """Report nodes that connect to this one with another version, cluster or secret."""
    counters = node.stats().counters
    if counters["frames_malformed_version"]:
        findings.report(
            "version", "version",
            "a node with another wire version sends to this one: install the same version of "
            "crdtpubsub on both",
        )  # fmt: skip
    if counters["frames_malformed_cluster"]:
        findings.report(
            "cluster", "cluster",
            "a node of another cluster sends to this one: its cluster= differs from --cluster",
        )  # fmt: skip
    if counters["transport_strangers_refused"]:
        findings.report(
            "secret",
            "secret_of_others",
            "a program connects to this node with a wrong secret, or none",
        )


async def _diagnose_silent(
    findings: _Findings, args: argparse.Namespace, node: Node, endpoint: str, about: str
) -> None:
    """Report a node that accepts connections, with a secret like this one, but does not answer."""
    if secret_of(args) is not None and "secret" in about:
        findings.report(endpoint, "secret", f"the secrets differ: {about}")
        return
    cluster = cluster_of(args)
    if cluster != "default" and await _is_in_default(args, endpoint):
        findings.report(
            endpoint, "cluster",
            f"that node is in another cluster: 'default', and this one is in {cluster!r}",
        )  # fmt: skip
        return
    findings.report(
        endpoint, "silent",
        f"that node accepts connections, but does not answer: it is busy, is not in cluster "
        f"{cluster!r}, has another version, or cannot connect to {node.endpoint}, which this node "
        "advertises. To find out which, run `crdtpubsub node` here, and on the other host "
        f"`crdtpubsub doctor {node.endpoint}`",
    )  # fmt: skip


async def _is_in_default(args: argparse.Namespace, endpoint: str) -> bool:
    """Return whether the node at `endpoint` is in the cluster `default`."""
    options = {"cluster": "default", "seeds": [endpoint], "bind": None, "advertise": None}
    until = monotonic() + SETTLE_S
    async with make_node(args, "doctor", **options) as node:
        while monotonic() < until:
            if any(peer.linked for peer in node.peers()):
                return True
            await asyncio.sleep(POLL_S)
    return False


def _label(peer: Peer) -> str:
    return f"{peer.name} ({peer.node[:8]})"
