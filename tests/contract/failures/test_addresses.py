"""A node with a wildcard `bind` advertises the address from which its host reaches a seed.

It follows a change of that address, as by DHCP or a VPN. The hosts are network namespaces.
"""

import subprocess
import sys
from textwrap import dedent

import pytest

from tests.support import tools
from tests.support.releases import ROOT

pytestmark = [pytest.mark.net, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(90)]

HOSTS = '''
"""This host has a public interface with the default route, and a private one to another host."""
import atexit, logging, subprocess, sys, time
from pathlib import Path
from crdtpubsub import Config, SyncNode

def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)

def resolve(*records):
    Path("/etc/hosts").write_text("".join(f"{record}\\n" for record in records))

def node(bind, *seeds):
    config = Config(discovery_interval_s=0.1)
    return SyncNode(bind, seeds=seeds, insecure=True, config=config, wait_for_peers=False)

def other_host(bind, *seeds):
    program = (
        "import sys; from crdtpubsub import SyncNode\\n"
        f"with SyncNode({bind!r}, seeds={seeds}, insecure=True, wait_for_peers=False):\\n"
        "    print(flush=True); sys.stdin.read()"
    )
    command = ["ip", "netns", "exec", "other", sys.executable, "-c", program]
    process = subprocess.Popen(command, stdin=-1, stdout=-1)
    atexit.register(process.communicate)
    process.stdout.readline()

logging.basicConfig(stream=sys.stderr)
sh("""
    mount -t tmpfs tmpfs /run; touch /run/hosts; mount --bind /run/hosts /etc/hosts
    echo 'hosts: files' > /run/nss; mount --bind /run/nss /etc/nsswitch.conf
    ip netns add other
    ip link add public type veth peer name internet
    ip link add private type veth peer name eth0 netns other
    ip addr add 10.1.0.1/24 dev public; ip addr add 10.2.0.1/24 dev private
    ip addr add fd02::1/64 dev private nodad
    ip -n other addr add 10.2.0.2/24 dev eth0; ip -n other addr add fd02::2/64 dev eth0 nodad
    for x in lo public internet private; do ip link set $x up; done
    for x in lo eth0; do ip -n other link set $x up; done
    ip route add default via 10.1.0.254
""")
'''

MOVES = """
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


def in_namespaces(program, *arguments):
    if why_not := tools.missing("unshare", "ip"):
        pytest.skip(why_not)
    unshare = ["unshare", "--net", "--mount", "--pid", "--kill-child"]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("this machine allows no namespaces")
    command = [*unshare, sys.executable, "-c", program, *arguments]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran


def on_two_hosts(program):
    return in_namespaces(HOSTS + dedent(program))


def test_address_is_that_of_the_route_to_the_first_seed_on_another_host():
    ran = on_two_hosts("""
        resolve("10.2.0.2 v4", "fd02::2 v6", "fd02::2 both", "10.2.0.2 both")
        for bind, *seeds in [
            ("tcp://0.0.0.0:7400", "tcp://10.2.0.2:7400"),
            ("tcp://*:7400-7431", "tcp://127.0.0.1:7400", "dns://missing:7400", "dns://v4:7400"),
            ("tcp://*:7400", "tcp://10.2.0.1:7400"),
            ("tcp://[::]:7400", "dns://v6:7400"),
            ("tcp://0.0.0.0:7400", "dns://v6:7400", "dns://both:7400"),
        ]:
            with node(bind, *seeds) as started:
                while started.endpoint == "tcp://10.1.0.1:7400":  # the lookup took over a second
                    time.sleep(0.01)
                print(started.endpoint)
    """)
    hosts = ["10.2.0.1", "10.2.0.1", "10.2.0.1", "[fd02::1]", "10.2.0.1"]
    assert ran.stdout.split() == [f"tcp://{host}:7400" for host in hosts]


@pytest.mark.parametrize(
    "has_default_route", [True, pytest.param(False, marks=pytest.mark.nightly)]
)
def test_address_is_corrected_when_the_name_of_a_seed_resolves(has_default_route):
    """The name of a headless Service has no address until a pod is listed."""
    ran = on_two_hosts(f"""
        sh("true" if {has_default_route} else "ip route del default")
        other_host("tcp://10.2.0.2:7400")
        with node("tcp://*:7400-7431", "dns://fleet:7400") as first:
            with node("tcp://*:7400-7431", "dns://fleet:7400") as second:
                print(first.endpoint)
                resolve("10.2.0.2 fleet")
                for each in (second, first):
                    while sum(p.linked and "10.2." in p.endpoint for p in each.peers()) < 2:
                        time.sleep(0.01)
                    print(*sorted(p.endpoint for p in each.peers()))
    """)
    assert ran.stdout.splitlines()[0] == (
        "tcp://10.1.0.1:7400" if has_default_route else "tcp://127.0.0.1:7400"
    )
    assert ran.stdout.splitlines()[1:] == [
        "tcp://10.2.0.1:7400 tcp://10.2.0.2:7400",
        "tcp://10.2.0.1:7401 tcp://10.2.0.2:7400",
    ]
    assert "all seeds are on this host" not in ran.stderr


def test_remote_seed_without_bind_gives_a_warning():
    ran = on_two_hosts("""
        resolve("10.2.0.2 far")
        for host in ("10.2.0.2", "far", "10.2.0.1"):
            with node(None, f"tcp://{host}:7400") as script:
                script.met(0)
                assert script.endpoint.startswith("tcp://127.0.0.1:")
            print("next host", file=sys.stderr)
    """)
    assert [log.count("Set bind") for log in ran.stderr.split("next host")[:3]] == [1, 1, 0]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("bind", "advertise", "other"),
    [
        ("tcp://0.0.0.0:7400", "tcp://10.9.0.1:7400", "10.9.0.2"),  # by which it reaches its peer
        ("tcp://net0:7400", "", "10.9.0.3"),
        ("tcp://10.9.0.1:7400", "", ""),
    ],
)
def test_node_follows_a_new_address_of_its_host_or_reports_it(bind, advertise, other):
    """Its peers would otherwise dial the old address."""
    ran = in_namespaces(MOVES, bind, advertise, other)
    assert ran.stdout == ("followed\n" if other else "told\n"), ran.stderr
