"""Lasting channels among real processes."""

from contextlib import ExitStack

import pytest

from tests.support.brokers import Broker
from tests.support.nodes import WAIT_S
from tests.support.processes.scripts import ended, script

pytestmark = [pytest.mark.net, pytest.mark.slow]

WORKER = """
import sys
from crdtpubsub import SyncNode

with SyncNode(broker={url!r}) as node:
    node.met({peers}, timeout={timeout})
    print("ready", flush=True)
    for _ in sys.stdin:
        node.met(timeout={timeout})
        print(*node.channels(), flush=True)
"""

SCRIPT = """
from crdtpubsub import SyncNode

with SyncNode(broker={url!r}, wait_for_peers=False) as node:
    node.{call}
print("ready")
"""


def channels_of(worker):
    print(file=worker.stdin, flush=True)
    return worker.stdout.readline().split()


@pytest.mark.parametrize("network", ["mesh", "redis", "nats"])
def test_channels_of_scripts_survive_a_rolling_restart(network, crdtpubsub_cluster):
    with ExitStack() as stack:
        url = None if network == "mesh" else stack.enter_context(Broker(network)).url

        def start(peers):
            return stack.enter_context(script(WORKER.format(url=url, peers=peers, timeout=WAIT_S)))

        def run(call):
            with script(SCRIPT.format(url=url, call=call)) as process:
                assert "lasting_lost" not in ended(process)[1]

        workers = [start(peers) for peers in range(3)]
        for channel in ("chess", "go", "poker"):
            run(f"add_channel({channel!r}, outlives_node=True)")
        run("del_channel('go')")
        for n, old in enumerate(workers):
            if n == 1:
                old.kill()
            assert "lasting_" not in ended(old)[1]
            workers[n] = start(peers=2)
        assert [*map(channels_of, workers)] == [["chess", "poker"]] * 3
        run("del_channel('chess')")
        assert [*map(channels_of, workers)] == [["poker"]] * 3
