"""With the defaults, a round trip of 300 ms is neither a failure nor a sign of load."""

from functools import partial, partialmethod
from random import Random

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.membership.discovery import (
    CONNECT_S,
    SEED_REDIAL_FROM_AFAR_S,
    SEED_REDIAL_S,
    Discovery,
)
from crdtpubsub._protocol.engine.membership.view_exchange import ViewExchange
from crdtpubsub._protocol.engine.replication.ledger import SEAL_S
from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.waits.members import NODES, MemberWait
from crdtpubsub.config import Config
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.faults import CALM, CutMode
from tests.sim import sites
from tests.sim.clusters import BehindBroker, OneSeed
from tests.sim.helpers import slow
from tests.sim.subscribers import begin, received

ROUND_TRIP_S = 0.3
FAR = Weather(delay_s=ROUND_TRIP_S / 2, jitter_s=0.002)
PEER_TIMEOUT_S = 4.0

seconds_until = partial(sites.seconds_until, step_s=0.005)


class Mesh(OneSeed):
    outbox_bytes_max = Config().outbox_bytes_max

    def dial_later(self, link, seconds):
        is_seed = link.endpoint in link.owner.engine.cluster.links.seeds
        super().dial_later(link, min(seconds, 0.2) if is_seed else seconds)  # as the transport


each_transport = pytest.mark.parametrize("world_type", [Mesh, BehindBroker])


def settled(world_type=Mesh, nodes=3, weather=FAR):
    world = world_type(1, nodes, weather=weather)
    for i in range(nodes):
        world.join(i, "room")
    world.run_for(15.0)
    return world


def subscribe(world, i, channel):
    waiting = begin(world, i, channel)
    return seconds_until(world, lambda: waiting is None or waiting.done)


def met(world, i, timeout_s=None):
    process = world.slots[i]
    catch_up = CatchUp(process.dispatcher)
    call = process.call(catch_up.met(0, timeout_s))
    took_s = seconds_until(world, lambda: call.is_done)
    assert not catch_up.differing
    return took_s


def warnings(world):
    return [note.kind for process in world.running() for note in process.notes]


def assert_no_trouble(world):
    world.run_for(10.0)
    assert warnings(world) == []
    assert [process.gap_times for process in world.running()] == [[]] * len(world.running())


# ---------------------------------------------------------------- a new node


@each_transport
def test_first_subscribe_gets_the_next_message_of_every_node(world_type):
    world = settled(world_type)
    new = world.add_node()
    assert subscribe(world, new, "news") < 23 * ROUND_TRIP_S
    for i in range(3):
        world.publish(i, "news", b"%d" % i)
    assert_no_trouble(world)
    assert sorted(received(world, new)) == [b"0", b"1", b"2"]


@each_transport
def test_first_met_lists_the_whole_cluster(world_type):
    world = settled(world_type)
    new = world.add_node()
    met(world, new)
    assert len(world.members(new, "room")) == 3
    assert_no_trouble(world)


@pytest.mark.parametrize(("apart_s", "seed"), [(0.3, 4), (0.7, 7), (1.1, 3), (1.5, 2)])
def test_nodes_that_start_during_each_others_handshakes_leave_no_gap(apart_s, seed):
    world = Mesh(seed, 1, weather=FAR)
    for i in range(6):
        begin(world, i, "news")
        world.run_for(apart_s)
        world.add_node()
    assert_no_trouble(world)
    assert "relay_admitted" not in world.counters()


def test_only_the_seed_of_a_forming_cluster_reports_its_dials(monkeypatch):
    reporters = set()
    on_view = ViewExchange.on_view

    def record_reporter(self, view, sender, now):
        if view.awaited:
            reporters.add(sender)
        on_view(self, view, sender, now)

    monkeypatch.setattr(Discovery, "start", partialmethod(Discovery.start, fixed_address=True))
    monkeypatch.setattr(ViewExchange, "on_view", record_reporter)
    world = Mesh(1, 1)
    for _ in range(12):
        world.add_node()
        world.run_for(0.002)
    assert_no_trouble(world)
    assert reporters == {world.slots[0].engine.me}


def test_newcomers_that_keep_coming_do_not_prolong_the_first_calls():
    world = settled(nodes=1)
    new = world.add_node()
    for n in range(16):
        world.later(n, world.add_node)
    waiting = begin(world, new, "news")
    assert met(world, new) < 12
    assert waiting.done


# ---------------------------------------------------------------- a restarted seed


def test_restarted_seed_waits_for_its_distant_cluster():
    world = settled()
    world.restart(0)
    subscribe(world, 0, "news")
    for i in (1, 2):
        world.publish(i, "news", b"%d" % i)
    assert_no_trouble(world)
    assert sorted(received(world, 0)) == [b"1", b"2"]


@pytest.mark.parametrize(("nodes", "wait_s"), [(1, SEED_REDIAL_FROM_AFAR_S), (2, SEED_REDIAL_S)])
def test_first_seed_waits_until_another_host_has_answered(nodes, wait_s):
    assert subscribe(Mesh(1, nodes), 0, "news") == pytest.approx(wait_s, abs=0.15)


@pytest.mark.parametrize(("round_trip_s", "timeout_s"), [(0.06, 1.2), (0.1, 2.0), (0.15, 2.5)])
def test_short_call_on_a_restarted_seed_covers_the_nodes_that_it_can_reach_in_time(
    round_trip_s, timeout_s
):
    world = settled(weather=Weather(delay_s=round_trip_s / 2))
    world.restart(0)
    wait = MemberWait(world.slots[0].dispatcher, NODES, "default")
    call = world.slots[0].call(wait.steps(timeout_s))
    assert seconds_until(world, lambda: call.is_done) > SEED_REDIAL_S + 0.15
    assert wait.blocking == []
    assert sum(peer.linked for peer in world.slots[0].engine.peers()) == 2


def test_met_uses_its_whole_timeout_for_handshakes_that_advance():
    world = settled(weather=Weather(delay_s=0.04))
    new = world.add_node()
    assert met(world, new, timeout_s=2.0) > 1.5
    assert len(world.members(new, "room")) == 3
    assert warnings(world) == []


@pytest.mark.parametrize("trips_after_start", [8, 8.5, 9])
def test_met_exceeds_its_timeout_by_two_round_trips_at_most(trips_after_start):
    """The newcomer connects while `met` awaits the others' answers, and then freezes."""
    world = settled(weather=Weather(delay_s=ROUND_TRIP_S / 2))
    new = world.add_node()
    world.run_for(trips_after_start * ROUND_TRIP_S)
    process, timeout_s = world.slots[0], 0.5
    catch_up = CatchUp(process.dispatcher)
    call = process.call(catch_up.met(0, timeout_s))
    took_s = seconds_until(world, lambda: sum(x.linked for x in process.engine.peers()) == 3)
    world.pause(new)
    took_s += seconds_until(world, lambda: call.is_done)
    assert catch_up.differing == {world.slots[new].node}
    assert took_s < timeout_s + 2 * ROUND_TRIP_S + 0.05


# ---------------------------------------------------------------- a frozen stranger


@pytest.mark.parametrize("first_call", [met, lambda world, i: subscribe(world, i, "first")])
def test_new_node_pays_once_for_a_frozen_node(first_call):
    world = settled(weather=CALM)
    world.pause(2)
    new = world.add_node()
    assert first_call(world, new) == pytest.approx(PEER_TIMEOUT_S, abs=0.15)
    for round_number in range(8):  # until long after its row has expired
        assert met(world, new) < 0.02
        assert subscribe(world, new, f"room-{round_number}") < 0.05
        world.run_for(10.0)
    (warning,) = [x for x in world.slots[new].notes if x.kind == "met_incomplete"]
    assert world.slots[2].endpoint in warning.text


def end_pod(world, i):
    """The node closes, and then its address stops answering, as in a rolling update."""
    world.slots[i].engine.say_goodbye(world.slots[i].clock())
    world.slots[i].perform()
    world.vanish(i)


def test_stale_address_among_the_seeds_causes_no_warning():
    world = settled(World, weather=CALM)
    end_pod(world, 1)
    new = world.add_node()
    assert met(world, new) == pytest.approx(CONNECT_S, abs=0.15)
    assert len(world.members(new, "room")) == 2
    assert warnings(world) == []


def test_new_node_stops_waiting_for_a_named_node_that_has_closed():
    world = settled(weather=Weather(delay_s=0.01))
    new = world.add_node()
    cluster = world.slots[new].engine.cluster
    seconds_until(world, lambda: cluster.unverified_peers)
    seconds_until(world, lambda: cluster.links[world.slots[2].endpoint].connected)
    end_pod(world, 2)
    assert met(world, new) < CONNECT_S
    assert cluster.doubts.missing_nodes() == []
    assert_no_trouble(world)


# ---------------------------------------------------------------- connected peers


@each_transport
def test_idle_cluster_neither_suspects_nor_asks_helpers(world_type):
    world = settled(world_type)
    before = world.counters().get("indirect", 0)
    behind_s = [process.engine.cluster.clock.behind_s for process in world.slots]
    assert_no_trouble(world)
    assert world.counters().get("indirect", 0) == before
    assert [x.engine.cluster.clock.behind_s for x in world.slots] == pytest.approx(behind_s)


@pytest.mark.parametrize(("world_type", "hops"), [(Mesh, 1), (BehindBroker, 2)])
@pytest.mark.parametrize("per_s", [20, *slow(100)])
def test_subscribe_takes_one_round_trip_and_asks_once(world_type, hops, per_s):
    world, rng, waiting, waits_s = settled(world_type), Random(1), [], []
    asked = sum(process.sent["Ask"] for process in world.slots)
    for n in range(3 * per_s):
        waiting.append((begin(world, rng.randrange(3), f"room-{n}"), world.now))
        for _ in range(200 // per_s):
            world.run_for(0.005)
            waits_s += [world.now - since for x, since in waiting if x.done]
            waiting = [(x, since) for x, since in waiting if not x.done]
    waits_s += [world.now - since for _, since in waiting]  # these are still waiting
    assert hops * ROUND_TRIP_S <= max(waits_s) < 1.1 * hops * ROUND_TRIP_S
    ledger_questions = 3 * round(3.0 / SEAL_S)  # of three nodes, in the 3 s of subscribing
    assert sum(x.sent["Ask"] for x in world.slots) - asked <= 3 * per_s + ledger_questions
    assert_no_trouble(world)


def test_answer_that_finds_a_round_unsent_measures_no_round_trip():
    world = settled()
    begin(world, 0, "first")
    world.run_for(ROUND_TRIP_S - 0.002)
    begin(world, 0, "second")
    world.slots[0].feed(lambda writer: writer.join_acks.ask_again(world.slots[1].node))
    world.run_for(1.0)
    assert world.slots[0].engine.cluster.round_trips.to(world.slots[1].node) >= ROUND_TRIP_S


def test_request_waits_for_a_connection_that_takes_seconds_to_replace():
    world = settled()
    world.cut(0, 1, mode=CutMode.BREAK)
    world.later(0.7, world.heal)
    message = Outgoing("default", "", b"?", owner=world.slots[1].node, client="client-1")
    pending = world.slots[0].request(message, 30.0)
    assert seconds_until(world, lambda: world.slots[1].asked or pending.ready) > 2.0
    assert not pending.ready
