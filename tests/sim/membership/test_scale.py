"""What a large cluster needs: idle work that does not grow, and no wait for gossip."""

import pytest

from crdtpubsub import Config
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.events import Tick
from crdtpubsub._protocol.engine.membership.redialer import Redialer
from crdtpubsub._transport.broker import lag
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World
from crdtpubsub.sim.faults import CALM, Weather
from tests.sim.slow_broker import SlowBrokerWorld
from tests.sim.worlds.broker import BrokerWorld
from tests.support.steps import steps

SLOW_TIMERS = Config(probe_interval_s=5, gossip_interval_s=10)
"""As in a large cluster. Frequent gossip would hide a handshake that transfers no members."""
QUIET_AFTER_S = 12


def idle_steps(kind, count, monkeypatch):
    """Return the interpreter's steps in one engine's timers during four idle seconds."""
    world = kind(1, count)
    for i in range(count):
        world.join(i, "room")
    world.run_for(QUIET_AFTER_S + 5)
    assert len(world.members(0, "room")) == count
    ledgers = [process.engine.replication.scopes[DEFAULT_SCOPE].ledger for process in world.slots]
    world.run_until(lambda: not any(ledgers), within=10)  # large clusters confirm the joins late
    watched, handle, taken = world.slots[0].engine, Engine.handle, []

    def counted(engine, event, now):
        if engine is watched and isinstance(event, Tick):
            taken.append(steps(lambda: handle(engine, event, now)))
        else:
            handle(engine, event, now)

    with monkeypatch.context() as patch:
        patch.setattr(Engine, "handle", counted)
        world.run_for(4)
    return sum(taken)


@pytest.mark.parametrize(
    ("kind", "many"),
    [
        pytest.param(World, 24, marks=pytest.mark.slow),
        pytest.param(World, 40, marks=pytest.mark.nightly),
        pytest.param(BrokerWorld, 96, marks=pytest.mark.nightly),
    ],
)
def test_timers_of_an_idle_node_cost_the_same_among_more_peers(kind, many, monkeypatch):
    monkeypatch.setattr(Engine, "check_caches", lambda _: None)  # it visits all peers at each step
    few = max(5, many // 8)
    assert idle_steps(kind, many, monkeypatch) < 1.2 * idle_steps(kind, few, monkeypatch)


@pytest.mark.parametrize("count", [2, 3, 5])
def test_gossip_of_idle_nodes_shares_the_ticks_and_frames_of_probes(count, monkeypatch):
    world = World(1, count, settle=True)
    world.run_for(QUIET_AFTER_S)
    events, handle = [], Engine.handle

    def recorded(engine, event, now):
        events.append(type(event))
        handle(engine, event, now)

    monkeypatch.setattr(Engine, "handle", recorded)
    before = sum(process.frames_sent for process in world.slots)
    world.run_for(10)
    probes = count * (1 + 10 / Config().probe_interval_s)
    assert 0 < events.count(Tick) <= probes
    assert sum(process.frames_sent for process in world.slots) - before <= 2 * probes


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_members_do_not_wait_for_gossip_after_slow_handshakes(seed):
    world = BrokerWorld(seed, 6, config=SLOW_TIMERS)
    for i in range(6):
        world.join(i, "room")
    world.run_for(5)
    world.network.weather = Weather(delay_s=1.0, jitter_s=1.0)
    for _ in range(6):
        world.join(world.add_node(), "room")
    world.run_for(14)
    world.network.weather = CALM
    clusters = [process.engine.cluster for process in world.slots]
    world.run_until(lambda: all(len(x.reachable()) == 11 for x in clusters), within=30)
    world.run_for(3)
    assert [len(world.members(i, "room")) for i in range(12)] == [12] * 12


def with_a_starved_newcomer(nodes):
    """Return a formed cluster, and a new node that has greeted it but has read no answer yet."""
    world = BrokerWorld(1, nodes, config=SLOW_TIMERS)
    for i in range(nodes):
        world.join(i, "room")
    world.run_for(5)
    new = world.add_node()
    world.join(new, "room")
    while world.slots[new].sent["Hello"] < nodes:
        world.run_for(0.0001)
    world.pause(new)
    return world, new


def test_answer_to_an_abandoned_handshake_starts_a_new_one():
    world, new = with_a_starved_newcomer(6)
    world.run_for(20)
    assert not any(world.slots[new].endpoint in x.engine.cluster.links for x in world.slots[:new])
    world.resume(new)
    world.run_for(1)
    assert any(process.engine.counters["from_stranger"] for process in world.slots)
    assert [len(world.members(i, "room")) for i in range(7)] == [7] * 7


@pytest.mark.slow
def test_slow_peer_does_not_make_a_node_keep_asking_all_peers():
    world = BrokerWorld(1, 24, config=Config(probe_interval_s=30, forget_after_s=4800))
    world.run_for(5)
    world.pause(1)  # with rare probes, it stays linked
    world.join(0, "room")
    world.run_for(25)
    assert world.slots[0].engine.cluster.link_of(world.slots[1].node)
    assert sum(process.sent["Seen"] for process in world.slots) == 22
    assert world.slots[0].sent["Ask"] - 22 <= 12


def started_behind_a_slow_broker(seed, nodes=14):
    """Start a fleet whose handshakes alone keep the broker busy for ten seconds."""
    world = SlowBrokerWorld(seed, nodes, message_s=10 / (7 * nodes**2))
    for i in range(nodes):
        world.join(i, "room")
    world.run_for(25)
    listed = sum(len(world.members(i, "room")) for i in range(nodes)) / nodes**2
    hellos = sum(process.sent["Hello"] for process in world.slots) / (nodes * (nodes - 1))
    return listed, hellos, world.timeouts / nodes


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_fleet_forms_behind_a_slow_broker(seed):
    listed, hellos_a_pair, timeouts_a_node = started_behind_a_slow_broker(seed)
    assert listed == 1
    assert hellos_a_pair < 1.1
    assert timeouts_a_node < 0.5


@pytest.mark.slow
def test_planted_fixed_patience_makes_every_node_reconnect(monkeypatch):
    monkeypatch.setattr(lag, "LAG_MAX_S", 0)
    assert started_behind_a_slow_broker(1)[2] > 2


@pytest.mark.slow
def test_planted_repeats_of_hello_keep_the_fleet_from_forming(monkeypatch):
    monkeypatch.setattr(Redialer, "_waits_for_broker", lambda *_: False)
    assert started_behind_a_slow_broker(1)[0] < 0.5
