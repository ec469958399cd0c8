"""A queue group outlives its last worker by `forget_after_s`, on every node."""

import pytest

from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.wire.decode import decode
from crdtpubsub._protocol.wire.limits import GROUPS_MAX
from crdtpubsub._protocol.wire.messages import Groups
from crdtpubsub.config import Config
from crdtpubsub.sim.pipes import PipedWorld
from crdtpubsub.sim.process import CLUSTER
from tests.sim import backlogs
from tests.sim.helpers import roomy, seeds

SCOPE = "work"
FORGET_S = 80.0
MAIL = ("mail",)

# Whether node 0, which has the workers, is sharded, and whether the other nodes are.
MODES = {
    "full": (False, False),
    "sharded": (True, True),
    "owner": (True, False),
    "peers": (False, True),
}
each_mode = pytest.mark.parametrize("mode", MODES)


class Work(PipedWorld):
    """A world that can lose the frames with a `Groups`, and calls `check` after each event."""

    def __init__(self, mode="full", *, seed=1, has_pipes=False, has_command=False):
        self.has_pipes = has_pipes
        self.groups_to_lose = 0
        self.groups_sent = 0
        self.check = lambda: None
        super().__init__(seed, nodes=0, config=Config(forget_after_s=FORGET_S))
        is_owner_sharded, self.is_sharded = MODES[mode]
        self.add_node()
        if has_command:
            self.slots[0].engine.cluster.become_observer()
        self.open_scope(0, SCOPE, sharded=is_owner_sharded)
        self.start_node()
        self.start_node()
        self.run_for(5.0)

    def _add_pipes(self, process):
        if self.has_pipes:
            super()._add_pipes(process)

    def at(self, when, action, *arguments):
        def act_and_check():
            action(*arguments)
            self.check()

        super().at(when, act_and_check)

    def send(self, link, data):
        if Groups in map(type, decode(data, CLUSTER).records):
            self.groups_sent += 1
            if self.groups_to_lose:
                self.groups_to_lose -= 1
                return
        super().send(link, data)

    def open_scope(self, i, scope, *, sharded=False):
        """Skip the simulator's model of members, which does not cover mixed scopes."""
        self.slots[i].feed(lambda writer: writer.open_scope(scope, sharded=sharded))

    def start_node(self):
        i = self.add_node()
        self.open_scope(i, SCOPE, sharded=self.is_sharded)
        return i

    def state(self, i):
        return self.slots[i].engine.replication.scopes[SCOPE]

    def table(self, i):
        return self.state(i).remembered_groups

    def route(self, i):
        return self.state(i).router.route("jobs")

    def add_worker(self, i=0, client="ann", group="mail", **options):
        self.join(i, "jobs", client, group=group, scope=SCOPE, **options)
        self.run_for(1.0)

    def end_worker(self, i=0, client="ann"):
        self.leave(i, "jobs", client, scope=SCOPE)

    def met(self, i):
        """Call `met(0)`; return the groups that the node remembers at the moment of its return."""
        found = []

        def steps():
            yield from CatchUp(self.slots[i].dispatcher).met(0, None)
            found.append(self.table(i).of_channel("jobs"))

        self.slots[i].call(steps())
        self.run_until(lambda: bool(found), within=10.0)
        return found[0]


def _remove(world):
    world.slots[1].feed(lambda writer: writer.follow(SCOPE, "jobs"))
    world.run_for(0.5)
    owner = world.slots[0].node
    remover = 0 if world.is_sharded else 1
    world.remove(remover, "jobs", owner, "ann", scope=SCOPE)


ENDINGS = {
    "leave": Work.end_worker,
    "remove": _remove,
    "regroup": lambda world: world.add_worker(group="audit"),
    "close_scope": lambda world: world.close_scope(0, SCOPE),
    "goodbye": lambda world: world.goodbye(0),
    "crash": lambda world: world.crash(0),
    "restart": lambda world: world.restart(0),
    "vanish": lambda world: world.vanish(0),
}


@pytest.mark.parametrize(
    ("mode", "ending", "has_pipes"),
    [
        *[("full", ending, False) for ending in ENDINGS],
        ("full", "leave", True),  # pipes carry joins only between full nodes
        ("sharded", "leave", False),
        ("sharded", "crash", False),
        ("owner", "remove", True),
        ("peers", "goodbye", False),
    ],
)
def test_routes_name_a_group_without_a_gap_until_it_expires(mode, ending, has_pipes):
    world = Work(mode, has_pipes=has_pipes)
    world.add_worker(visible=has_pipes)
    assert world.route(2).remembered == ()

    def check():
        for route in map(world.route, (1, 2)):
            assert "mail" in route.group_names + route.remembered or route.unrouted

    world.check = check
    ENDINGS[ending](world)
    world.run_for(FORGET_S - 2.0)
    for i in (1, 2):
        assert world.route(i).remembered == MAIL
        assert "mail" not in world.route(i).group_names
    world.check = lambda: None
    world.run_for(30.0 if ending == "vanish" else 5.0)  # detecting silence takes time
    for i in (1, 2):
        assert world.route(i).remembered == world.table(i).of_channel("jobs") == ()


@each_mode
@pytest.mark.parametrize(("lost", "is_new"), [(0, True), (4, True), (2, False)])
def test_met_returns_with_the_remembered_groups(mode, lost, is_new):
    world = Work(mode)
    late = None if is_new else world.add_node()
    world.add_worker()
    world.goodbye(0)
    world.run_for(20.0)
    world.groups_to_lose = lost
    if late is None:
        late = world.start_node()
    else:
        world.open_scope(late, SCOPE, sharded=world.is_sharded)
    assert world.met(late) == MAIL
    assert world.groups_to_lose == 0


@pytest.mark.parametrize("mode", backlogs.MODES)
def test_met_gets_the_groups_past_a_backlog(mode):
    world = backlogs.slow_world(mode, config=Config())
    asker, peer = world.slots[:2]
    tables = [x.engine.replication.scopes[backlogs.APP].remembered_groups for x in (asker, peer)]
    backlogs.flood(world, [(0, 1), (1, 0)])
    world.run_for(0.3)
    peer.feed(lambda _: tables[1].remember("jobs", "mail", 60.0))
    found = []

    def steps():
        yield from CatchUp(asker.dispatcher).met(0, None)
        found.append(tables[0].of_channel("jobs"))

    asker.call(steps())
    world.run_for(backlogs.BACKLOG_S / 4)
    assert found == [MAIL]


@each_mode
def test_node_that_starts_right_after_a_kill_learns_the_group(mode):
    world = Work(mode)
    world.add_worker()
    world.crash(0)
    assert world.met(world.start_node()) == MAIL


@each_mode
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_passing_a_group_on_does_not_extend_its_life(mode, seed):
    world = Work(mode, seed=seed)
    world.add_worker()
    world.end_worker()
    ends_at = world.now + FORGET_S
    for oldest in range(8):
        world.run_for(5.0)
        newest = world.start_node()
        assert world.met(newest) == MAIL
        world.goodbye(oldest)
    world.slots[newest].feed(lambda _: None)  # sets the engine's clock
    left_s = world.table(newest).left_s("jobs", "mail")
    assert ends_at - 1.0 < world.now + left_s < ends_at + 0.01  # the leave took time to arrive


@each_mode
@pytest.mark.parametrize("ending", ["leave", "close_scope", "goodbye", "crash"])
def test_groups_of_commands_are_not_remembered(mode, ending):
    world = Work(mode, has_command=True)
    world.slots[0].feed(lambda writer: writer.join_many(SCOPE, [("hall", "bob")], group="mail"))
    world.add_worker()
    assert [world.table(i).listing() for i in range(3)] == [[], [], []]
    ENDINGS[ending](world)
    world.run_for(10.0)
    assert world.table(1).listing() == world.table(2).listing() == []
    assert world.groups_sent == 0


def test_full_table_evicts_the_oldest_group_and_reaches_a_new_node():
    world = Work()
    table = world.table(0)

    def fill(_writer):
        table.remember("extended", "mail", 10.0)
        table.remember("jobs", "mail", 20.0)
        table.remember("extended", "mail", 40.0)
        assert world.route(0).remembered == MAIL
        for n in range(GROUPS_MAX - 1):
            table.remember(f"jobs{n}", "mail", 30.0)

    roomy(world.slots[0])
    world.slots[0].feed(fill)
    assert world.route(0).remembered == ()
    assert table.of_channel("extended") == MAIL
    late = world.start_node()
    world.met(late)
    assert len(world.table(late).listing()) == len(table.listing()) == GROUPS_MAX
