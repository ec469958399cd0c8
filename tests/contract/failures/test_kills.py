"""The members of a killed process disappear. A restarted process is a new node."""

import os
import signal
import subprocess
from contextlib import contextmanager
from functools import partial

import pytest

from crdtpubsub import Config, PeerDown, PeerUp, SyncNode
from tests.contract.helpers import next_notice
from tests.contract.membership.helpers import begun
from tests.contract.watching import change, ids
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.nodes import WAIT_S, Resources, nodes, until, wait_until
from tests.support.processes.cluster import NO_SUSPICION, ROOT, Cluster, equals

pytestmark = [pytest.mark.net, pytest.mark.timeout(90), pytest.mark.slow]

WORKERS = """
import os, signal, sys
from crdtpubsub import SyncNode

signal.signal(signal.SIGCHLD, signal.SIG_IGN)
workers = []
while os.read(0, 1):
    workers.append(os.fork())
    if not workers[-1]:
        node = SyncNode(name="worker", **eval(sys.argv[1]))
        node.start()
        node.client("c").join("room")
        os.write(1, b"%08d" % os.getpid())
        signal.pause()
for worker in workers:
    try:
        os.kill(worker, signal.SIGKILL)
    except ProcessLookupError:
        pass
"""


@contextmanager
def workers(**options):
    """Provide a function that starts a worker in "room" within milliseconds and returns its pid."""
    process = subprocess.Popen(
        [*python(), "-c", WORKERS, repr(options)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=ROOT,
        bufsize=0,
    )
    with process:

        def start():
            process.stdin.write(b"+")
            return int(process.stdout.read(8))

        yield start
        process.stdin.close()


@pytest.mark.parametrize("moves", [False, True], ids=["same address", "other address"])
@async_test
async def test_restarted_process_is_a_new_node_without_members(moves):
    patient = Config(**NO_SUSPICION)  # so only a refused connection can reveal the kill
    async with (
        Cluster() as cluster,
        nodes(2, bind="tcp://127.0.0.1:*", insecure=True, config=patient) as survivors,
    ):
        here = survivors[0]
        events = here.events()
        process = await cluster.start("web", seeds=[here.endpoint])
        old = PeerUp(process.id, "web", process.endpoint)
        await process.join("room", "ann")
        for node in survivors:
            await node.wait_for("room", timeout=WAIT_S)
        watch = await begun(here.watch("room"))

        await process.kill()
        gone = await change(watch)
        assert (ids(gone.left), gone.cause) == (["ann"], "node_down")
        await until(lambda: not any(node.count("room") for node in survivors))

        if moves:
            process.moves()
        await cluster.start("web", seeds=[here.endpoint])
        await process.join("room", "ann")
        for node in survivors:
            assert [m.node for m in await node.wait_for("room", timeout=WAIT_S)] == [process.id]
            receipt = await node.publish("room", node.name, confirm=WAIT_S)
            assert receipt.check().clients == {process.id: 1}
        await equals(partial(process.ask, "got"), {"ann": ["n0", "n1"]})
        assert process.id != old.node
        assert [await next_notice(events) for _ in range(3)] == [
            old,
            PeerDown(old.node, "web", old.endpoint),
            PeerUp(process.id, "web", process.endpoint),
        ]


def test_workers_killed_together_disappear_and_keep_no_link():
    """Survivors must not wait for the opinion of other dead peers."""
    patient = Config(**NO_SUSPICION)
    with workers() as start, SyncNode(config=patient) as node:
        before = Resources()
        for _ in range(2):
            pids = [start() for _ in range(4)]
            node.wait_for("room", len(pids), timeout=WAIT_S)
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            wait_until(lambda: not node.count("room"))
        wait_until(before.nothing_new)
