"""Slow readers slow their publishers."""

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.pacing.granter import RENEW_S
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.queue import Queue
from tests.sim import sites

PUBLISHER, READER = range(2)
DELAY_S = 0.05
ABOVE_MARK = bytes(10_000)


class Roomy(World):
    outbox_bytes_max = 2**20


def slow_reader():
    world = Roomy(1, nodes=2, weather=Weather(delay_s=DELAY_S, jitter_s=0), settle=True)
    reader = world.slots[READER]
    granter = reader.dispatcher.pacing.granter
    reader.queues["slow"] = Queue(granter, "default", "slow", 1024, 2**16)
    world.join(READER, "room", "slow")
    world.join(PUBLISHER, "back", "fast")
    world.run_for(4.0)
    return world


def knows_of_slow_reader(world):
    return bool(world.slots[PUBLISHER].dispatcher.pacing.grants.by_queue)


def test_lost_credit_is_repeated_when_more_messages_arrive():
    world = slow_reader()
    world.publish(PUBLISHER, "room", ABOVE_MARK)
    world.run_for(1.5 * DELAY_S)
    for link in world.links_to(world.slots[PUBLISHER]):
        for flight in link.flights.values():
            flight.lost = True
    world.run_for(DELAY_S)
    assert not knows_of_slow_reader(world)
    world.publish(PUBLISHER, "room", ABOVE_MARK)
    world.run_for(2.5 * DELAY_S)
    assert knows_of_slow_reader(world)


def test_publisher_fills_a_paused_queue_that_has_dipped_below_its_mark():
    world = slow_reader()
    queue = world.slots[READER].queues["slow"]
    world.publish(PUBLISHER, "room", ABOVE_MARK)
    world.run_for(2.5 * DELAY_S)
    world.publish(PUBLISHER, "room", bytes(4000))  # this spends the first credit

    def put_during_a_dip(sender, payload, put=queue.put):
        earlier = [queue.take() for _ in range(queue.queued)]
        put(sender, payload)
        for again in earlier:
            put(world.slots[READER].node, again)

    queue.put = put_during_a_dip
    world.run_for(2.0)
    (grant,) = world.slots[PUBLISHER].dispatcher.pacing.grants.by_queue.values()
    assert grant.credit > 0


def sharded_slow_reader(*channels):
    """Return a world in which the reader's queue is above its mark, and its node has others."""
    world = Roomy(1, nodes=2, weather=Weather(delay_s=DELAY_S, jitter_s=0), settle=True)
    for process in world.slots:
        sites.open_scope(process, sharded=True)
    reader = world.slots[READER]
    granter = reader.dispatcher.pacing.granter
    reader.queues["slow"] = Queue(granter, sites.APP, "slow", 1024, 2**16, channels=channels)
    for channel in channels:
        sites.join(reader, channel, "slow")
    sites.join(reader, "other", "fast")
    world.run_for(4.0)
    world.slots[PUBLISHER].publish(Outgoing(sites.APP, "room", ABOVE_MARK))
    world.run_for(3 * DELAY_S)
    return world


def is_paced(world, channel):
    return bool(world.slots[PUBLISHER].dispatcher.pacing.grants.of(sites.message(channel, 0)))


def test_sharded_reader_paces_no_other_channel_of_its_node():
    """The publisher has no member list, and could not fetch one during an outage."""
    world = sharded_slow_reader("room", "hall")
    assert [is_paced(world, x) for x in ("room", "hall", "other")] == [True, True, False]


def test_sharded_reader_paces_a_channel_that_it_joins_later():
    world = sharded_slow_reader("room")
    assert not is_paced(world, "other")
    world.slots[READER].queues["slow"].channels = ("room", "other")
    sites.join(world.slots[READER], "other", "slow")
    world.run_for(RENEW_S + 0.5)
    assert is_paced(world, "other")
