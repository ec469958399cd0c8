"""Simulated clusters whose nodes share an application's scope, and the steps of their tests."""

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from tests.sim.clusters import BehindBroker

APP = "app"
each_kind_of_scope = pytest.mark.parametrize("sharded", [False, True], ids=["full", "sharded"])


def site(sharded, seed=1, nodes=5, **options):
    world = BehindBroker(seed, nodes, **options)
    for process in world.slots:
        open_scope(process, sharded)
    world.run_for(15 + world.rng.random())
    return world, *world.slots


def open_scope(process, sharded):
    process.feed(lambda writer: writer.open_scope(APP, sharded=sharded))


def join(process, channel, client="ann", group=""):
    process.feed(lambda writer: writer.join(APP, channel, client, group))


def follow(process, channel):
    process.feed(lambda writer: writer.follow(APP, channel))


def hire(world, *workers, follower=None):
    """Start a worker for "jobs" on each of these nodes, and let the others learn of that."""
    for process in workers:
        join(process, "jobs", "worker", "workers")
    if follower is not None:
        follow(follower, "jobs")
    world.run_for(1)


def subscribe(process, channel):
    """Join, and return the round that the subscriber waits for."""
    rounds = []

    def command(writer):
        writer.join(APP, channel, "ann")
        rounds.append(writer.join_acks.request(APP, writer.scopes[APP].members.next_seq - 1))

    process.feed(command)
    return rounds[0]


def message(channel, number, **options):
    return Outgoing(APP, channel, b"%d" % number, **options)


def seconds_until(world, condition, step_s=0.01):
    began_at = world.now
    while not condition():
        assert world.now < began_at + 30
        world.run_for(step_s)
    return world.now - began_at


def never_two_leaders(world, candidates, seconds):
    for _ in range(int(seconds / 0.02)):
        world.run_for(0.02)
        assert sum(x.leads for x in candidates) <= 1
