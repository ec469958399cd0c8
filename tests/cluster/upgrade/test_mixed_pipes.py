"""Nodes with pipes, and the last release without them, in one cluster of local discovery."""

from __future__ import annotations

import pytest

from tests.cluster.cluster import NO_SUSPICION
from tests.cluster.remote import Remote
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, local_nodes, message, until_piped
from tests.support.releases import unpack_release
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("pipes between nodes")]

ROUNDS = 50


def pipe_writes(node):
    return node.stats().counters["pipe_writes"]


@async_test
async def test_new_subscriber_gets_the_next_message_of_each_node(tmp_path_factory, monkeypatch):
    with Remote("old", unpack_release("1872e0c0", tmp_path_factory)) as old:
        # No subscriber skips a peer that waits for a CPU.
        monkeypatch.setattr("crdtpubsub.engine.replication.silent_peers.SILENT_S", WAIT_S)
        old.run(f"setattr(crdtpubsub.engine.replication.join_acks, 'SILENT_S', {WAIT_S})")
        async with local_nodes(2) as current:
            for node in current:
                await until_piped(node)
            old.start(config=NO_SUSPICION)
            assert old.ask(f"len(node.met(2, timeout={WAIT_S}))") == 2
            for node in current:
                await node.met(2, timeout=WAIT_S)

            async def publish_from_each_node(room, old_is_first):
                publishers = [old, *current] if old_is_first else [*current, old]
                for publisher in publishers:
                    if publisher is old:
                        assert old.ask(f"node.publish({room!r}, name).members") == 1
                    else:
                        assert (await publisher.publish(room, publisher.name)).members == 1
                return {publisher.name for publisher in publishers}

            for n in range(ROUNDS):
                for node in current:
                    room, writes_before = f"{node.name}.{n}", pipe_writes(node)
                    async with node.subscribe(room) as subscription:
                        names = await publish_from_each_node(room, old_is_first=n % 2)
                        assert {(await message(subscription)).data for _ in names} == names
                        assert pipe_writes(node) > writes_before
                room = f"old.{n}"
                old.run(f"clients.update(newest=node.subscribe({room!r}))")
                names = await publish_from_each_node(room, old_is_first=False)
                assert {old.ask("get('newest').data") for _ in names} == names
                old.run("clients['newest'].close()")
