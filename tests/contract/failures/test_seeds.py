"""A new node waits for a distant seed, but not for one that this host cannot dial.

A peer that has lost its route is only cut off.
"""

import asyncio
import subprocess
import sys
from textwrap import dedent

import pytest

from crdtpubsub import Config, Node
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port
from tests.support.releases import ROOT

pytestmark = [pytest.mark.net, pytest.mark.slow]

CANNOT_SET_UP = 77  # an exit code

PRELUDE = f'''
import ctypes, errno, logging, socket, subprocess, sys, time
from pathlib import Path
from crdtpubsub import SyncNode
from crdtpubsub._transport.discovery import names

WAIT_S = 20
warnings = []
handler = logging.Handler(logging.WARNING)
handler.emit = lambda record: warnings.append(record.getMessage())
logging.getLogger().addHandler(handler)

def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)

def disable_ipv6():
    setting = Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6")  # of this namespace
    if setting.exists():
        setting.write_text("1")

def remove_ipv6():
    """Make `socket(AF_INET6)` fail, also in ZeroMQ, as in a kernel without IPv6."""
    try:
        seccomp = ctypes.CDLL("libseccomp.so.2")
    except OSError:
        sys.exit({CANNOT_SET_UP})
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(0x7FFF_0000))  # allow all else
    fail = ctypes.c_uint32(0x0005_0000 | errno.EAFNOSUPPORT)
    class Comparison(ctypes.Structure):
        _fields_ = [("argument", ctypes.c_uint), ("operator", ctypes.c_int),
                    ("value", ctypes.c_uint64), ("unused", ctypes.c_uint64)]
    is_ipv6 = ctypes.byref(Comparison(0, 4, socket.AF_INET6, 0))  # 4 is SCMP_CMP_EQ
    call = seccomp.seccomp_syscall_resolve_name(b"socket")
    if seccomp.seccomp_rule_add_array(rules, fail, call, 1, is_ipv6) or seccomp.seccomp_load(rules):
        sys.exit({CANNOT_SET_UP})

def node(bind, *seeds, **options):
    return SyncNode(bind, seeds=seeds, insecure=True, wait_for_peers=False, **options)

def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)

sh("ip link set lo up")
'''


UNROUTABLE = """
sh("ip route add unreachable 10.1.0.0/24; ip route add prohibit 10.2.0.0/24")
sh("ip route add blackhole 10.3.0.0/24")
hosts = ["10.1.0.9", "10.2.0.9", "10.3.0.9", "10.9.0.9", "[fd00::9]", "[fe80::9]"]
"""
UNDIALABLE = {
    "no route": UNROUTABLE,
    "IPv6 is disabled": "disable_ipv6(); hosts = ['[::1]']",
    "the kernel has no IPv6": "remove_ipv6(); hosts = ['[::1]']",
}


def in_own_network(preparation, program):
    if why_not := tools.missing("unshare", "ip"):
        pytest.skip(why_not)
    unshare = ["unshare", "--map-root-user", "--net"]
    if subprocess.run([*unshare, "true"], check=False, capture_output=True).returncode:
        pytest.skip("this user cannot create a network namespace")
    ran = subprocess.run(
        [*unshare, sys.executable, "-c", f"{PRELUDE}{preparation}\n{dedent(program)}"],
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    if ran.returncode == CANNOT_SET_UP:
        pytest.skip("simulating a kernel without IPv6 needs libseccomp and seccomp filters")
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize("preparation", UNDIALABLE.values(), ids=UNDIALABLE)
@pytest.mark.root
def test_no_call_waits_for_an_undialable_seed(preparation):
    # A wait that ends by its timeout makes `met` warn, and `flush` raise.
    in_own_network(
        preparation,
        """
        for host in hosts:
            warnings.clear()
            with node("tcp://127.0.0.1:*", f"tcp://{host}:7400") as alone:
                alone.met(0)
                messages = alone.subscribe("room")
                alone.publish("room", 1)
                alone.flush()
            (warning,) = [text for text in warnings if "is on another host" not in text]
            assert "closed without reaching a seed" in warning, warning  # as after a refusal
        """,
    )


@pytest.mark.root
def test_seed_gets_the_first_messages_once_it_has_a_route():
    in_own_network(
        "sh('ip address add 10.8.0.1/32 dev lo')",
        """
        with node("tcp://0.0.0.0:7400", advertise="tcp://10.9.0.9:7400") as seed:
            messages = seed.subscribe("room")
            with node("tcp://10.8.0.1:*", seed.endpoint) as new:
                new.met(0)
                new.publish("room", "early")
                sh("ip address add 10.9.0.9/32 dev lo")
                assert messages.get(timeout=WAIT_S).data == "early"
        """,
    )


@pytest.mark.root
def test_peer_whose_route_is_lost_gets_its_messages_afterwards():
    in_own_network(
        "sh('ip address add 10.8.0.1/32 dev lo; ip address add 10.9.0.9/32 dev lo')",
        """
        from crdtpubsub._protocol.engine.membership.liveness import Liveness
        reported = []
        undialable = Liveness.undialable
        Liveness.undialable = lambda self, to: (undialable(self, to), reported.append(to))

        with node("tcp://10.9.0.9:7400") as seed:
            with node("tcp://10.8.0.1:7401", seed.endpoint) as new:
                messages = seed.subscribe("room")
                new.wait_for("room", 1, timeout=WAIT_S)
                sh("ip address del 10.9.0.9/32 dev lo")
                until(lambda: seed.endpoint in reported)
                new.publish("room", "held")
                sh("ip address add 10.9.0.9/32 dev lo")
                assert messages.get(timeout=WAIT_S).data == "held"
        """,
    )


@async_test
async def test_first_burst_for_a_distant_seed_may_exceed_the_replay_log(caplog):
    config = Config(outbox_bytes_max=2 * 2**20, payload_bytes_max=2**20)
    port = free_port()
    async with (
        Line(port, round_trip_s=0.3) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint) as seed,
        seed.subscribe("news") as news,
        Node(
            "tcp://127.0.0.1:*", seeds=[line.endpoint], config=config, wait_for_peers=False
        ) as script,
    ):
        for number in range(40):
            await script.publish("news", [number, bytes(100_000)])
        numbers = [(await news.get(timeout=WAIT_S)).data[0] for _ in range(40)]
    assert numbers == list(range(40))
    assert caplog.messages == []


@async_test
async def test_node_that_starts_after_the_seed_gets_no_earlier_message():
    """A new seed keeps its first messages, but only for nodes that ran before it."""
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    async with Node(endpoint, seeds=[endpoint], wait_for_peers=False) as seed:
        await seed.publish("room", "earlier")
        await seed.flush()  # a message gets its time when its batch is sealed
        await asyncio.sleep(0.01)  # start times are whole milliseconds
        async with (
            Node(seeds=[endpoint], wait_for_peers=False) as node,
            node.subscribe("room") as room,
        ):
            await seed.wait_for("room", timeout=WAIT_S)
            await seed.publish("room", "later")
            assert (await room.get(timeout=WAIT_S)).data == "later"
