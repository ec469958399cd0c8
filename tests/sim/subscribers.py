"""Simulated subscribers that wait for their peers."""

from crdtpubsub._crdt.delta import USUAL
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S


def begin(
    world,
    i,
    channel,
    client="reader",
    *,
    scope="default",
    group="",
    meta=None,
    traits=USUAL,
    **options,
):
    """Join and start the wait, as `Memberships.subscribe` does."""
    rounds = []

    def command(writer):
        writer.join(scope, channel, client, group, meta, traits=traits)
        seq = writer.scopes[scope].reliances.on_subscribed(channel, client)
        exact_client = client if writer.scopes[scope].may_list_departed(channel) else None
        rounds.append(writer.join_acks.request(scope, seq, exact_client=exact_client, **options))

    world.slots[i].merge_pipe()
    with world.checks.joining(world.slots[i], scope, channel, client):
        world.slots[i].feed(command)
    return rounds[0]


def subscribe(world, *arguments, limit_s=SILENT_S + 0.05, **options):
    """Return how long the subscriber waits."""
    began_at, awaited = world.now, begin(world, *arguments, **options)
    while awaited is not None and not awaited.done:
        assert world.now - began_at < limit_s
        world.run_for(0.0001)
    return world.now - began_at


def received(world, i):
    return [payload for _, _, payload in world.slots[i].delivered]
