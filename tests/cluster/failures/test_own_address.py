"""A machine gets another address while its nodes run: DHCP, a VPN, Wi-Fi."""

import os
import subprocess
import sys
from typing import Final

import pytest

from tests.support import tools
from tests.support.processes.cluster import ROOT

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]

MOVES: Final = """
import asyncio, subprocess, sys
from functools import partial
from crdtpubsub import Config, Node, Unanswered
from tests.support import waiting

until = partial(waiting.until, timeout=60)
QUICK = Config(discovery_interval_s=0.2)

def ip(*what):
    subprocess.run(["ip", *what], check=True)

async def main(bind, advertise, other):
    ip("link", "set", "lo", "up")
    ip("link", "add", "net0", "type", "veth", "peer", "name", "net1")
    ip("link", "set", "net0", "up")
    ip("addr", "add", "10.9.0.1/32", "dev", "net0")
    ip("link", "set", "net1", "up")
    ip("addr", "add", "10.9.0.2/32", "dev", "net1")
    moves = Node(bind, advertise=advertise, insecure=True, config=QUICK, name="moves")
    stays = Node("tcp://10.9.0.2:7401", seeds=["tcp://10.9.0.1:7400"], insecure=True, name="stays")
    async with moves, stays, moves.subscribe("room") as messages:
        notices = moves.events()
        await stays.wait_for("room", timeout=20)
        ip("addr", "del", "10.9.0.1/32", "dev", "net0")
        if not other:
            while not isinstance(notice := await anext(notices), Unanswered):
                pass
            assert notice.endpoint == moves.endpoint == "tcp://10.9.0.1:7400", notice
            print("told")
            return
        ip("addr", "add", "10.9.0.3/32", "dev", "net0")
        for there in (other, "10.9.0.1"):  # and back
            await until(lambda: moves.endpoint == f"tcp://{there}:7400")
            await until(
                lambda: [(p.endpoint, p.linked) for p in stays.peers()] == [(moves.endpoint, True)]
            )
            await stays.wait_for("room", timeout=60)
            receipt = await stays.publish("room", there, confirm=20)
            assert receipt.members == 1, receipt
            assert (await messages.get(timeout=20)).data == there
            if there == other:
                ip("addr", "del", "10.9.0.3/32", "dev", "net0")
                ip("addr", "add", "10.9.0.1/32", "dev", "net0")
        print("followed")

bind, advertise, other = sys.argv[1:]
asyncio.run(main(bind, advertise or None, other))
"""


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("bind", "advertise", "other"),
    [
        ("tcp://0.0.0.0:7400", "tcp://10.9.0.1:7400", "10.9.0.2"),  # by which it reaches its peer
        ("tcp://net0:7400", "", "10.9.0.3"),
        ("tcp://10.9.0.1:7400", "", ""),
    ],
)
def test_node_follows_a_new_address_of_its_host_or_reports_it(
    bind: str, advertise: str, other: str
) -> None:
    """Its peers would otherwise dial the old address."""
    if os.geteuid() != 0:
        pytest.skip("a network of one's own needs root")
    if why_not := tools.missing("unshare", "ip"):
        pytest.skip(why_not)
    ran = subprocess.run(
        ["unshare", "-n", sys.executable, "-c", MOVES, bind, advertise, other],
        check=False,
        capture_output=True,
        text=True,
        timeout=80,
        cwd=ROOT,
    )
    if "unshare:" in ran.stderr:
        pytest.skip(f"no network of one's own here: {ran.stderr:.200}")
    assert ran.stdout == ("followed\n" if other else "told\n"), ran.stderr
