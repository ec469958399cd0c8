"""Warns of seeds and peers that stay out of reach.

Each of these conditions also occurs for a moment while a healthy cluster starts or restarts. So a
condition is logged only once it has lasted, and again only after it has cleared in between.

`WARNINGS` lists the kinds of conditions. With a broker, the *roll* takes the place of a seed's
answer: it is the list of all nodes, with which a running node answers a new one.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from crdtpubsub._protocol.engine.membership.discovery import patience_s
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.reports.notices import Unanswered
from crdtpubsub._transport.discovery.seeds import Seeds
from crdtpubsub._transport.endpoints import is_on_this_machine
from crdtpubsub._util.system import monotonic
from crdtpubsub.names import is_via

CHECK_S: Final = 1.0
"""The shortest interval between two checks."""

PATIENCE_S: Final = 15.0
"""How long a condition lasts before it is logged."""

SPARE_SEED_PATIENCE_S: Final = 60.0
"""Replaces `PATIENCE_S` for a seed that this node can do without. That is so if another seed has
answered, if this node is a seed itself, or if it has the roll."""

NAMED_MAX: Final = 3
"""The most seeds or peers that one warning names."""

WARNINGS: Final[Mapping[str, str]] = {
    "isolated": "no seed answers, so this node is isolated from their cluster: {}. Check seeds= or "
    "CRDTPUBSUB_SEEDS; `crdtpubsub doctor` tests them",
    "spare_seed": "a seed has never answered, so the cluster may be split: {}. Correct or remove "
    "it in seeds= or CRDTPUBSUB_SEEDS; `crdtpubsub doctor` tests it",
    "unlinked": "a peer is running, but this node cannot connect to it, so its members get no "
    "messages from here: {}. Open its port in the firewall, or correct its advertise= or "
    "CRDTPUBSUB_ADVERTISE",
    "no_path": "a peer is running, but it shares no transport with this node, so its members get "
    "no messages from here: {}. Give all nodes the same broker= or CRDTPUBSUB_BROKER",
    "overloaded": "a peer is running, but does not answer this node through the broker: {}. Check "
    "the CPU load of that process and of the broker",
    "no_roll": "other clients listen on the subjects of this cluster, but no node answers: {}. "
    "Check that all nodes have the same secret, and that no client subscribes by a wildcard",
    "slow_roll": "this node still waits for the other nodes to answer through {}. Check the CPU "
    "load of the broker and of those nodes",
    "down": "a peer does not answer, so its members are hidden: {}. Check whether its process "
    "hangs, or its host or the network has failed",
    "unanswered": "a node has never answered: {}. `crdtpubsub doctor` finds out why",
}


class _Condition(NamedTuple):
    kind: str  # a key of `WARNINGS`
    subject: str  # a seed, a node id or an endpoint; '' for the broker


class Isolation:
    """The conditions of one node. I/O thread only."""

    def __init__(self, core: Core, seeds: Seeds, now: float) -> None:
        self._core = core
        self._seeds = seeds
        self._started_at = now
        self._check_at = now
        self._since: dict[_Condition, float] = {}
        self._logged: set[_Condition] = set()
        self._answered: set[str] = set()  # seeds, as they were given
        self._own: set[str] = set()  # seeds with an address that leads to this node

    def is_starting(self, now: float) -> bool:
        """Return whether this node is so new that failed connections are probably harmless."""
        return now - self._started_at < PATIENCE_S

    def check(self, now: float) -> None:
        """Log the conditions that have lasted, in one line for each kind."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        seeds = self._seeds.by_seed()
        self._record_answered_and_own_seeds(seeds)
        found = dict(self._unanswered_seeds(seeds))  # each condition -> its description
        found |= self._core.read(lambda: dict(self._unlinked_peers(seeds)))
        self._since = {condition: self._since.get(condition, now) for condition in found}
        self._logged &= found.keys()  # a condition that returns is logged again
        for kind in WARNINGS:
            self._warn_once_of_lasting(kind, found, now)

    def _warn_once_of_lasting(self, kind: str, found: Mapping[_Condition, str], now: float) -> None:
        reporter = self._core.reporter
        limit_s = SPARE_SEED_PATIENCE_S if kind == "spare_seed" else PATIENCE_S
        due = [
            condition
            for condition in found
            if condition.kind == kind
            and now - self._since[condition] >= limit_s
            and condition not in self._logged
        ]
        if not due or not reporter.throttle.allows(kind):
            return
        self._logged.update(due)
        named = "; ".join([found[condition] for condition in due[:NAMED_MAX]])
        more = f"; and {len(due) - NAMED_MAX} more" if len(due) > NAMED_MAX else ""
        reporter.warn(kind, WARNINGS[kind].format(named + more))
        if kind == "isolated":  # the application also gets a notice for each of these seeds
            for condition in due:
                reporter.board.post(Unanswered(condition.subject, found[condition]))

    def _record_answered_and_own_seeds(self, seeds: Mapping[str, list[str]]) -> None:
        links = self._core.engine.cluster.links
        for seed, endpoints in seeds.items():
            for endpoint in endpoints:
                link = links.get(endpoint)
                if (link is not None and link.up) or endpoint in links.aliases:
                    self._answered.add(seed)
                if endpoint in links.own_addresses:
                    self._own.add(seed)

    def _unanswered_seeds(self, seeds: Mapping[str, list[str]]) -> Iterator[tuple[_Condition, str]]:
        cluster = self._core.engine.cluster
        has_roll = self._core.engine.brokered.has_roll
        # Such a seed does not isolate this node if another seed has answered, if this node is
        # itself a seed, or if a node has answered over the broker (`has_roll`).
        kind = "spare_seed" if self._answered or self._own or has_roll else "isolated"
        for seed in sorted(seeds.keys() - self._answered):
            others = [
                endpoint for endpoint in seeds[seed] if endpoint not in cluster.links.own_addresses
            ]
            if seed in self._own:
                # One address of this name leads to this node. Ignore its other addresses on this
                # machine too.
                with suppress(OSError):  # no file descriptor is free
                    others = [endpoint for endpoint in others if not is_on_this_machine(endpoint)]
                if not others:
                    continue  # the seed is only this node
            endpoint = others[0] if others else seed
            cause = self._why_unanswered(endpoint)
            description = cause if endpoint == seed else f"{seed} at {cause}"
            yield _Condition(kind, seed), description

    def _unlinked_peers(self, seeds: Mapping[str, list[str]]) -> Iterator[tuple[_Condition, str]]:
        """Yield the nodes that have no link, and are not known to have ended. Requires the lock."""
        cluster = self._core.engine.cluster
        brokered = self._core.engine.brokered
        # A closing node unlinks each peer that gets its goodbye, and no longer detects failures. So
        # such a peer stays listed as alive for the rest of the close, even after it has ended.
        if self._core.engine.is_leaving:
            return
        if brokered.is_cut_off:  # this node has lost its broker, which has its own warning
            return
        has_found_nodes = brokered.has_roll or cluster.growth.admissions > 0  # it ever had a peer
        if brokered.connected and not has_found_nodes:
            # This node still awaits the roll. The cause is slowness if a link through the broker
            # shows that a node exists, or if the pings to the broker have not returned for seconds.
            # Otherwise the broker's other clients are probably not nodes of this cluster.
            has_heard_a_node = any(map(cluster.is_brokered, cluster.links))
            broker_is_slow = cluster.broker_worked_at < monotonic() - patience_s(cluster.config)
            kind = "slow_roll" if has_heard_a_node or broker_is_slow else "no_roll"
            yield _Condition(kind, ""), cluster.broker
        for peer in cluster.unhealthy():  # a shortcut: skips the peers that are alive and linked
            # A peer that is absent at the broker was killed, or has lost the broker and warns of
            # that itself.
            if peer.off_broker:
                continue
            if peer.up and not peer.linked:
                yield self._why_unlinked(peer)
            elif not peer.up and not peer.ended:
                yield _Condition("down", peer.node), f"{peer.name} at {peer.endpoint}"
        yield from self._unanswered_strangers(seeds)

    def _why_unlinked(self, peer: KnownPeer) -> tuple[_Condition, str]:
        cluster = self._core.engine.cluster
        # A node with a `via://` endpoint listens nowhere, and needs a broker. Here one of the two
        # nodes is of that kind, and the other is not.
        if is_via(peer.endpoint) != is_via(cluster.me.endpoint):
            return _Condition("no_path", peer.node), f"{peer.name} at {peer.endpoint}"
        if cluster.is_brokered(peer.endpoint):
            return _Condition("overloaded", peer.node), peer.name
        cause = self._why_unanswered(peer.endpoint)
        return _Condition("unlinked", peer.node), f"{peer.name} at {cause}"

    def _unanswered_strangers(
        self, seeds: Mapping[str, list[str]]
    ) -> Iterator[tuple[_Condition, str]]:
        """Yield the dialled endpoints that are neither a seed's nor a peer's, and do not answer."""
        cluster = self._core.engine.cluster
        unanswered_seeds = seeds.keys() - self._answered
        seed_endpoints = {endpoint for seed in unanswered_seeds for endpoint in seeds[seed]}
        for link in cluster.links.unsettled():
            endpoint = link.endpoint
            was_reported = endpoint in self._core.reporter.causes
            is_unanswered = was_reported and link.connected and not link.up
            if is_unanswered and endpoint not in seed_endpoints and not cluster.at(endpoint):
                yield _Condition("unanswered", endpoint), self._why_unanswered(endpoint)

    def _why_unanswered(self, endpoint: str) -> str:
        if (cause := self._core.reporter.causes.get(endpoint)) is not None:
            return cause
        link = self._core.engine.cluster.links.get(endpoint)
        if link is not None and link.refused:
            return f"{endpoint} refuses connections: the port is wrong, or no node runs there"
        return f"{endpoint} cannot be reached: the address is wrong, or a firewall blocks it"
