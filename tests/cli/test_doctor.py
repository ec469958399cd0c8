"""`crdtpubsub doctor` on real sockets: each reason why two nodes do not see each other."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.cli.__main__ import main
from tests.cli.helpers import ROOT, run, running, start_first_node
from tests.integrations.pauses import paused
from tests.support.brokers import KINDS
from tests.support.nodes import WAIT_S, serving, wait_until
from tests.support.ports import free_port
from tests.support.systems import needs_linux, suspends

pytestmark = pytest.mark.net
SECRET = "d0" * 32
OTHER_SECRET = "07" * 32

OTHER_VERSION = """
import asyncio, sys
from crdtpubsub._protocol.wire import header
header.WIRE_VERSION = 99
from crdtpubsub import Node

async def main():
    async with Node(seeds=[sys.argv[1]], wait_for_peers=False):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@pytest.fixture
def findings_of(capsys):
    def doctor(*arguments, code=1):
        assert main(["doctor", "--json", *arguments]) == code
        said = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        assert all(set(one) == {"about", "finding", "ok", "words"} for one in said)
        words = defaultdict(list)  # a finding may come once for each node or address
        for one in said:
            words[one["finding"]].append(one["words"])
        return {finding: "\n".join(texts) for finding, texts in words.items()}

    return doctor


@pytest.fixture
def wait_for_finding(findings_of):
    """Run the doctor with growing timeouts until it reports a finding that needs a peer's help.

    It always uses up its timeout when something is wrong, so a generous one would be slow.
    """

    def doctor(finding, *arguments):
        for timeout_s in (0.5, 2, 8, 16):
            if finding in (found := findings_of(*arguments, "--timeout", str(timeout_s))):
                return dict(found)
        pytest.fail(f"no finding {finding!r} in {found}")

    return doctor


@contextmanager
def proxy(handler):
    """Serve connections in another thread: a command needs the main one."""
    port, done = Future[int](), Future[None]()

    async def serve():
        async with serving(handler) as taken:
            port.set_result(taken)
            await asyncio.wrap_future(done)

    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, serve())
        try:
            yield f"tcp://127.0.0.1:{port.result()}"
        finally:
            done.set_result(None)


def resolve_as(monkeypatch, **addresses_by_name):
    resolve = socket.getaddrinfo

    def name_server(host, *args, **options):
        is_lookup = isinstance(host, bytes) and not options.get("flags")
        names = addresses_by_name.get(host.decode(), [host]) if is_lookup else [host]
        return [found for name in names for found in resolve(name, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", name_server)


BIND = "tcp://127.0.0.1:*"


@pytest.mark.slow
def test_doctor_passes_a_healthy_cluster(findings_of):
    with SyncNode():
        assert set(findings_of(code=0)) == {"met"}


def test_doctor_finds_no_other_node(findings_of):
    assert "no other node" in findings_of("--timeout", "0.2")["nobody"]


@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize("scheme", ["tcp", "dns"])
def test_a_name_that_does_not_resolve(findings_of, scheme):
    said = findings_of(f"{scheme}://no-such-name.invalid:7400", "--timeout", "0.2")
    assert "no-such-name.invalid does not resolve" in said["unresolved"]


def test_doctor_probes_the_addresses_of_a_name(findings_of):
    with SyncNode(BIND) as seed:
        said = findings_of(seed.endpoint.replace("tcp://127.0.0.1", "dns://localhost"), code=0)
    assert set(said) - {"unused"} == {"met"}  # localhost may also have an IPv6 address


@pytest.mark.slow
@needs_linux("the addresses 127.0.0.2 and above")
def test_doctor_reports_each_address_of_a_name(monkeypatch, capsys):
    """As in Compose, where the name of the service also leads to the container's own node."""
    port = free_port()
    hosts = [f"127.0.0.{number}" for number in range(1, 6)]
    resolve_as(monkeypatch, app=[*hosts, "::1"])
    own, good, wrong, plain, gone = (f"tcp://{host}:{port}" for host in hosts)
    for name, text in {"BIND": own, "SEEDS": f"dns://app:{port}", "SECRET": SECRET}.items():
        monkeypatch.setenv(f"CRDTPUBSUB_{name}", text)
    with (
        SyncNode(own, secret=SECRET),
        SyncNode(good, secret=SECRET),
        SyncNode(wrong, secret=OTHER_SECRET),
        SyncNode(plain, secret=None),
    ):
        for timeout_s in (2, 8, 32):
            assert main(["doctor", "--json", "--timeout", str(timeout_s)]) == 1
            said = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
            if not {"silent", "alone"} & {one["finding"] for one in said}:
                break

    def findings(address):
        return [(x["finding"], x["ok"]) for x in said if address in x["about"] + x["words"]]

    assert findings(own) == findings(good) == [("met", True)]
    assert findings(wrong) == findings(plain) == [("secret", False)]
    assert findings(gone) == [("nothing_listens", False)]
    assert findings(f"tcp://[::1]:{port}") == [("unused", True)]
    assert len(said) == 6


OWN, OTHER, GONE = "127.0.0.2", "127.0.0.3", "127.0.0.4"


@pytest.fixture
def port_of_pod(monkeypatch):
    """Configure a pod that runs no node, but whose address the name `fleet` includes."""
    port = free_port()
    resolve_as(monkeypatch, fleet=[OWN, OTHER], gappy=[OWN, OTHER, GONE], pod=[OWN])
    monkeypatch.setenv("CRDTPUBSUB_BIND", f"tcp://{OWN}:{port}")
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", f"dns://fleet:{port}")
    return port


@pytest.mark.slow
@needs_linux("the addresses 127.0.0.2 and above")
@pytest.mark.parametrize("scheme", ["dns", "tcp"])
def test_own_address_without_a_node_is_a_note_and_is_not_awaited(scheme, port_of_pod, findings_of):
    with SyncNode(f"tcp://{OTHER}:{port_of_pod}"):
        seed = f"{scheme}://fleet:{port_of_pod}"
        said = findings_of("--seed", seed, "--timeout", "3600", code=0)
    assert said.keys() == {"own_address", "met"}


@pytest.mark.slow
@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_own_node_of_the_container_is_no_success(findings_of, monkeypatch, host):
    port = free_port()
    monkeypatch.setenv("CRDTPUBSUB_BIND", f"tcp://{host}:{port}")
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", f"tcp://127.0.0.1:{port}")
    monkeypatch.setenv("CRDTPUBSUB_SECRET", SECRET)
    with SyncNode.from_env():
        said = findings_of("--timeout", "30")
    assert said.keys() == {"met", "alone"}
    assert said["met"].endswith("in this container or host")


@pytest.mark.slow
def test_another_cluster(wait_for_finding):
    with SyncNode(BIND) as seed:
        said = wait_for_finding("cluster", seed.endpoint, "--cluster", "blue")
        assert set(said) == {"cluster"}
        assert "another cluster: 'default'" in said["cluster"]
    bound = f"tcp://127.0.0.1:{free_port()}"
    with SyncNode(BIND, cluster="blue", seeds=[bound], wait_for_peers=False):  # it dials the doctor
        assert "another cluster" in wait_for_finding("cluster", "--bind", bound)["cluster"]


def test_doctor_names_the_other_clusters_on_this_host(world, findings_of):
    with SyncNode(cluster="shop"), SyncNode(cluster="staging"):
        said = findings_of("--timeout", "0.2")
    assert said.keys() == {"cluster"}
    assert (
        f"{world}{os.sep}crdtpubsub, but there are nodes of 'shop', 'staging':" in said["cluster"]
    )


def test_doctor_recognises_a_proxy_without_a_node(findings_of):
    async def close(reader, writer):
        writer.close()

    with proxy(close) as front:
        said = findings_of(front, "--timeout", "0.2")
    assert said.keys() == {"no_node"}
    assert "proxy" in said["no_node"]


@pytest.mark.slow
def test_doctor_reports_a_path_that_drops_large_packets(wait_for_finding):
    target = free_port()

    async def pump(reader, writer):
        while 0 < len(data := await reader.read(65536)) <= 1400:
            writer.write(data)
        while await reader.read(65536):  # TCP delivers nothing behind a lost packet
            pass
        writer.close()

    async def carry(reader, writer):
        back, forth = await asyncio.open_connection("127.0.0.1", target)
        try:
            await asyncio.gather(pump(reader, forth), pump(back, writer), return_exceptions=True)
        finally:
            forth.transport.abort()

    with proxy(carry) as front, SyncNode(f"tcp://127.0.0.1:{target}", advertise=front):
        said = wait_for_finding("large_packets", front)
    assert said.keys() == {"met", "large_packets"}
    assert "MTU" in said["large_packets"]


def test_another_version(wait_for_finding):
    bound = f"tcp://127.0.0.1:{free_port()}"
    with subprocess.Popen(
        [sys.executable, "-c", OTHER_VERSION, bound], cwd=ROOT, stdin=subprocess.PIPE
    ) as other:
        try:
            assert "another wire version" in wait_for_finding("version", "--bind", bound)["version"]
        finally:
            other.kill()


@pytest.mark.slow
def test_secrets(findings_of, wait_for_finding, monkeypatch):
    with SyncNode(BIND, secret=SECRET) as first, SyncNode(BIND, insecure=True) as second:
        secret, plain = first.endpoint, second.endpoint
        assert "uses a secret" in wait_for_finding("secret", secret)["secret"]
        assert "uses a secret" in findings_of(secret, "--insecure", "--timeout", "0.2")["secret"]
        assert "pass --insecure" in findings_of(plain, "--timeout", "0.2")["secret"]
        monkeypatch.setenv("CRDTPUBSUB_SECRET", OTHER_SECRET)
        assert "uses no secret" in findings_of(plain, "--timeout", "0.2")["secret"]
        assert "the secrets differ" in wait_for_finding("secret", secret)["secret"]


def test_doctor_reports_a_node_that_dials_it_with_a_wrong_secret(wait_for_finding, monkeypatch):
    doctor = f"tcp://127.0.0.1:{free_port()}"
    monkeypatch.setenv("CRDTPUBSUB_SECRET", SECRET)
    with SyncNode(BIND, seeds=[doctor], secret=OTHER_SECRET, wait_for_peers=False):
        assert wait_for_finding("secret_of_others", "--bind", doctor)


@pytest.mark.slow
def test_doctor_reports_an_unreachable_advertised_address(wait_for_finding):
    dead = f"tcp://127.0.0.1:{free_port()}"
    with SyncNode(BIND) as seed:
        said = wait_for_finding("advertised", seed.endpoint, "--bind", BIND, "--advertise", dead)
        assert "nothing listens" in said["advertised"]
    port = free_port()
    with SyncNode(f"tcp://127.0.0.1:{port}", advertise=dead, wait_for_peers=False):
        said = wait_for_finding("peer_advertised", f"tcp://127.0.0.1:{port}")
        assert dead in said["peer_advertised"]


def test_a_name_that_two_nodes_share(findings_of):
    with SyncNode(name="twin"), SyncNode(name="twin"):
        assert "2 running nodes have this name" in findings_of()["name_shared"]


@pytest.mark.slow
@suspends
@pytest.mark.parametrize(
    "transport", ["local", "nats", pytest.param("tcp", marks=pytest.mark.nightly)]
)
def test_frozen_worker_is_named_and_a_killed_one_is_not(transport, world, findings_of):
    def warning_of(*listing):
        for timeout_s in ("1", "4", "16"):  # it waits that long for the frozen node
            done = run(world, *listing, *flags, "--timeout", timeout_s)
            if done.returncode == 0 and "'frozen'" in done.stderr:
                break
        assert done.returncode == 0, done
        return done.stderr

    with ExitStack() as stack:
        healthy, _, flags = start_first_node(stack, transport, "healthy")
        worker = stack.enter_context(running(world, "sub", "room", "--name", "frozen", *flags))
        healthy.wait_for("room", timeout=3 * WAIT_S)
        with paused(worker.process.pid):
            assert "does not answer" in findings_of(*flags)["silent"]  # no node has hidden it yet
            wait_until(lambda: not healthy.count("room"), timeout=3 * WAIT_S)
            assert f"pid {worker.process.pid} on" in findings_of(*flags)["silent"]
            for listing in (["peers"], ["channels"], ["members", "room"]):
                assert "node 'frozen' at" in warning_of(*listing)
        healthy.wait_for("room", timeout=3 * WAIT_S)
        worker.process.kill()
        wait_until(lambda: not healthy.count("room"), timeout=3 * WAIT_S)
        assert "silent" not in findings_of(*flags, code=0)
        if transport not in KINDS:  # there it may only have lost the broker
            assert "does not answer" not in run(world, "peers", *flags).stderr
