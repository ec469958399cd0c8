"""Random worlds of the start, return and end of processes detect each of these bugs."""

from math import inf

import pytest

from crdtpubsub import Config
from crdtpubsub._protocol.delivery.buffers.entry import Unrouted
from crdtpubsub._protocol.delivery.buffers.queues import Queues
from crdtpubsub._protocol.delivery.buffers.streams import Stream
from crdtpubsub._protocol.delivery.jobs.backups import BackupSender
from crdtpubsub._protocol.delivery.responses.backlog import Backlog
from crdtpubsub._protocol.delivery.routing import late_routing
from crdtpubsub._protocol.delivery.routing.late_routing import LateRouting
from crdtpubsub._protocol.engine.membership.discovery import Discovery
from crdtpubsub._protocol.engine.membership.holds import Holds
from crdtpubsub._protocol.engine.membership.peers import PeerState, PeerView
from crdtpubsub._protocol.engine.replication import ledger
from crdtpubsub._protocol.engine.replication.join_acks import JoinAcks
from crdtpubsub._protocol.engine.sharding.follows import Follows
from crdtpubsub._protocol.engine.sharding.state import ShardedState
from crdtpubsub._transport.broker.roster import SETTLE_S, Roster
from tests.sim.pinned import cases
from tests.sim.worlds.edges import run_edges

MISSED = "is lost|has not reached"


def wrap(patch, owner, name, wrapper):
    """Replace a method by `wrapper`, whose first argument is the original."""
    plain = getattr(owner, name)
    patch.setattr(owner, name, lambda *args, **options: wrapper(plain, *args, **options))


def is_cold_start(discovery):
    return discovery.start_times.process.started_ms < 1000


def overtake_unrouted(patch, applies):
    def add_unlimited(plain, self, node_id, entry):
        held, link = self.held.get(node_id), self.link_of(node_id)
        waits = held and link and held.unrouted and not isinstance(entry, Unrouted)
        if waits and applies(self._engine, held.unrouted[0].audience.scope):
            link.outbox.add_unlimited(entry)
            self.to_drain.add(link.endpoint)
        else:
            plain(self, node_id, entry)

    wrap(patch, Queues, "add_unlimited", add_unlimited)


def first_jobs_overtaken(patch):
    overtake_unrouted(patch, lambda engine, _scope: engine.cluster.doubts.keeps_log)


def jobs_of_a_new_scope_overtaken(patch):
    overtake_unrouted(
        patch, lambda engine, x: x == "tenant" and not engine.cluster.doubts.keeps_log
    )


def sharded_jobs_overtaken(patch):
    def applies(engine, scope):
        return (
            scope == "main" and engine.sharded_state(scope) and not engine.cluster.doubts.keeps_log
        )

    overtake_unrouted(patch, applies)


def claim_complete_view(patch, applies):
    wrap(patch, Discovery, "flags", lambda plain, self: 0 if applies(self) else plain(self))


def restarted_seed_claims_a_complete_view(patch):
    claim_complete_view(patch, lambda self: self.seeds.own and not is_cold_start(self))


def new_node_claims_a_complete_view(patch):
    claim_complete_view(patch, lambda self: not (self.seeds.own or is_cold_start(self)))


def new_node_answers_roll_calls(patch):
    def init(plain, *args, **options):
        plain(*args[:-1], Config(resume_s=SETTLE_S), **options)

    wrap(patch, Roster, "__init__", init)


def no_replay_in_a_cold_start(patch):
    def replay_since(plain, self, peer):
        return inf if is_cold_start(self) else plain(self, peer)

    wrap(patch, Discovery, "replay_since", replay_since)


def starting_peer_counts_as_late(patch):
    def admitted(plain, self, peer):
        peer.admitted.view = PeerView.COMPLETE
        plain(self, peer)

    wrap(patch, JoinAcks, "admitted", admitted)


def silent_sharded_worker_has_no_groups(patch):
    def lacks_groups(plain, self, peer, channel):
        return self._cluster.peers[peer].state is PeerState.ALIVE and plain(self, peer, channel)

    wrap(patch, ShardedState, "lacks_groups", lacks_groups)


def scope_closes_at_once(patch):
    patch.setattr(LateRouting, "has_unrouted", lambda *_: False)


def closed_scope_drops_jobs_silently(patch):
    def successors(plain, self, entry, node_id):
        if entry.audience.scope in self._scopes:
            return plain(self, entry, node_id)
        return late_routing._broadcast(entry, node_id)

    scope_closes_at_once(patch)
    wrap(patch, LateRouting, "_successors", successors)


def list_complete_before_discovery(patch):
    wrap(patch, Follows, "check_complete", lambda plain, *args, **_: plain(*args, discovered=True))


def late_publisher_causes_no_gap(patch):
    def admitted(plain, self, peer):
        peer.admitted.view = PeerView.STARTING
        plain(self, peer)

    wrap(patch, JoinAcks, "admitted", admitted)


def responses_dropped_after_resume_s(patch):
    patch.setattr(Stream, "keep_responses", lambda *_: None)
    patch.setattr(Holds, "renew", lambda *_: False)


def flush_ignores_undiscovered_nodes(patch):
    patch.setattr(Backlog, "_undiscovered_nodes", lambda _self: [])


def flush_ignores_confirmations_that_timed_out(patch):
    def count(self, _stream, entry):
        return entry.publications if entry.since <= self.until else 0

    patch.setattr(Backlog, "_count_covered", count)


def flush_ignores_jobs(patch):
    patch.setattr(BackupSender, "awaited", lambda *_: [])


def frame_parked_during_an_outage(patch):
    patch.setattr(Queues, "block", lambda *_: None)


def token_waits_for_dead_peers(patch):
    patch.setattr(ledger, "MISSED_NUMBERS_MAX", ledger.NUMBERS_MAX)


PLANTED = [
    (first_jobs_overtaken, "out of order"),
    (jobs_of_a_new_scope_overtaken, "out of order"),
    (sharded_jobs_overtaken, "out of order"),
    (restarted_seed_claims_a_complete_view, MISSED),
    (new_node_claims_a_complete_view, MISSED),
    (new_node_answers_roll_calls, MISSED),
    (no_replay_in_a_cold_start, MISSED),
    (starting_peer_counts_as_late, "on_gap .* without a fault"),
    (silent_sharded_worker_has_no_groups, "is lost for group"),
    (scope_closes_at_once, "is lost for group|without a fault"),
    (closed_scope_drops_jobs_silently, "is lost for group"),
    (list_complete_before_discovery, "complete list"),
    (late_publisher_causes_no_gap, "is lost for node"),
    (responses_dropped_after_resume_s, "still waits"),
    (flush_ignores_undiscovered_nodes, "flush succeeded"),
    (flush_ignores_confirmations_that_timed_out, "flush succeeded"),
    (flush_ignores_jobs, "flush succeeded"),
    (frame_parked_during_an_outage, "as fresh"),
    (token_waits_for_dead_peers, "no small token"),
]

COSTLY = (
    closed_scope_drops_jobs_silently,
    frame_parked_during_an_outage,
    responses_dropped_after_resume_s,
    restarted_seed_claims_a_complete_view,
    sharded_jobs_overtaken,
)


@pytest.mark.parametrize(
    ("plant", "failure"), cases(PLANTED, quick=[flush_ignores_undiscovered_nodes], nightly=COSTLY)
)
def test_random_worlds_detect_a_planted_bug(plant, failure, pinned):
    pinned(plant, run_edges, failure, seeds=range(1000), control=True)
