"""`crdtpubsub doctor` on real sockets: each reason why two nodes do not see each other."""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from crdtpubsub import DrainError, NotSeenError, SyncNode, UnreachableError
from crdtpubsub._util import system
from crdtpubsub.cli import container
from crdtpubsub.cli.__main__ import main
from tests.cli.helpers import ROOT, run, running
from tests.integrations.pauses import paused
from tests.support.brokers import KINDS, Broker
from tests.support.nodes import WAIT_S, Handler, serving, wait_until
from tests.support.ports import free_port
from tests.support.systems import needs_linux, short_directory, suspends

pytestmark = pytest.mark.net
SECRET = "d0" * 32
OTHER_SECRET = "07" * 32

OTHER_VERSION = """
import asyncio, sys
from crdtpubsub._protocol.wire import header
header.WIRE_VERSION = 99
from crdtpubsub import Node

async def main():
    async with Node(seeds=[sys.argv[1]]):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    for name in ("SEEDS", "BIND", "ADVERTISE", "NAME", "CLUSTER", "SECRET"):
        monkeypatch.delenv(f"CRDTPUBSUB_{name}", raising=False)
    with short_directory() as path:
        monkeypatch.setenv(system.RUNTIME_VARIABLE, path)
        yield path


@pytest.fixture
def findings_of(capsys: pytest.CaptureFixture[str]) -> Any:
    def doctor(*arguments: str, code: int = 1) -> dict[str, str]:
        assert main(["doctor", "--json", *arguments]) == code
        said = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        assert all(set(one) == {"about", "finding", "ok", "words"} for one in said)
        return {one["finding"]: one["words"] for one in said}

    return doctor


@pytest.fixture
def wait_for_finding(findings_of: Any) -> Any:
    """Run the doctor with growing timeouts until it reports a finding that needs a peer's help.

    It always uses up its timeout when something is wrong, so a generous one would be slow.
    """

    def doctor(finding: str, *arguments: str) -> dict[str, str]:
        for timeout_s in (1, 2, 4, 8, 16):
            if finding in (found := findings_of(*arguments, "--timeout", str(timeout_s))):
                return dict(found)
        pytest.fail(f"no finding {finding!r} in {found}")

    return doctor


@contextmanager
def node(**options: Any) -> Iterator[str]:
    """Run a node in this process, because starting another process costs a second."""
    with SyncNode(**options) as started:
        yield started.endpoint


@contextmanager
def proxy(handler: Handler) -> Iterator[str]:
    """Serve connections in another thread: a command needs the main one."""
    port, done = Future[int](), Future[None]()

    async def serve() -> None:
        async with serving(handler) as taken:
            port.set_result(taken)
            await asyncio.wrap_future(done)

    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, serve())
        try:
            yield f"tcp://127.0.0.1:{port.result()}"
        finally:
            done.set_result(None)


def resolve_as(monkeypatch: pytest.MonkeyPatch, **addresses_by_name: list[str]) -> None:
    resolve = socket.getaddrinfo

    def name_server(host: Any, *args: Any, **options: Any) -> list[Any]:
        is_lookup = isinstance(host, bytes) and not options.get("flags")
        names = addresses_by_name.get(host.decode(), [host]) if is_lookup else [host]
        return [found for name in names for found in resolve(name, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", name_server)


TCP = ("--bind", "tcp://127.0.0.1:*")
BIND = "tcp://127.0.0.1:*"


def test_doctor_passes_a_healthy_cluster(world: str, findings_of: Any) -> None:
    with running(world, "node", "--json", "--name", "one") as process:  # a real one
        assert process.record()["name"] == "one"
        assert set(findings_of(code=0)) == {"met"}


def test_doctor_finds_no_other_node(findings_of: Any) -> None:
    assert "no other node" in findings_of("--timeout", "0.2")["nobody"]


def test_doctor_reports_a_refused_connection(findings_of: Any) -> None:
    said = findings_of(f"tcp://127.0.0.1:{free_port()}", "--timeout", "0.2")
    assert said == {"nothing_listens": "nothing listens there"}


@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize("scheme", ["tcp", "dns"])
def test_a_name_that_does_not_resolve(findings_of: Any, scheme: str) -> None:
    said = findings_of(f"{scheme}://no-such-name.invalid:7400", "--timeout", "0.2")
    assert "no-such-name.invalid does not resolve" in said["unresolved"]


def test_doctor_probes_the_addresses_of_a_name(world: str, findings_of: Any) -> None:
    with node(bind=BIND) as seed:
        said = findings_of(seed.replace("tcp://127.0.0.1", "dns://localhost"), code=0)
    assert set(said) - {"unused"} == {"met"}  # localhost may also have an IPv6 address


@pytest.mark.slow
@needs_linux("the addresses 127.0.0.2 and above")
def test_doctor_reports_each_address_of_a_name(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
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

    def findings(address: str) -> list[tuple[str, bool]]:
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
    with node(bind=f"tcp://{OTHER}:{port_of_pod}"):
        seed = f"{scheme}://fleet:{port_of_pod}"
        said = findings_of("--seed", seed, "--timeout", "3600", code=0)
    assert said.keys() == {"own_address", "met"}


@needs_linux("the addresses 127.0.0.2 and above")
def test_own_address_is_wrong_if_no_other_answers(port_of_pod, findings_of):
    assert findings_of("--timeout", "0.2").keys() == {"nothing_listens"}


@needs_linux("the addresses 127.0.0.2 and above")
@pytest.mark.parametrize(
    ("names", "closed"),
    [(["gappy"], GONE), (["fleet", OWN], OWN), ([OWN, "fleet"], OWN), (["fleet", "pod"], OWN)],
)
def test_closed_port_of_another_host_or_of_a_whole_seed_stays_wrong(
    names, closed, port_of_pod, capsys
):
    seeds = [f"--seed=tcp://{name}:{port_of_pod}" for name in names]
    with node(bind=f"tcp://{OTHER}:{port_of_pod}"):
        assert main(["doctor", "--json", "--timeout", "0.2", *seeds]) == 1
    said = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    (about,) = [one["about"] for one in said if one["finding"] == "nothing_listens"]
    assert about.startswith(f"tcp://{closed}:")


@needs_linux("the addresses 127.0.0.2 and above")
def test_own_address_with_a_misconfigured_node_stays_wrong(port_of_pod, findings_of):
    with (
        node(bind=f"tcp://{OTHER}:{port_of_pod}"),
        node(bind=f"tcp://{OWN}:{port_of_pod}", insecure=True),
    ):
        said = findings_of("--timeout", "0.2")
    assert "secret" in said
    assert "own_address" not in said


@pytest.mark.parametrize(
    ("host", "bind", "is_own"),
    [
        ("10.0.0.5", "tcp://*:7400-7431", True),
        ("10.0.0.5", None, True),
        ("[fd00::5]", None, True),
        ("10.0.0.6", "tcp://*:7400-7431", False),
        ("127.0.0.1", "tcp://*:7400-7431", True),
        ("127.0.0.2", "tcp://127.0.0.1:7400", False),
        ("127.0.0.1", None, False),
    ],
)
def test_own_addresses_of_a_pod(host, bind, is_own, monkeypatch):
    of_pod = {"tcp://10.0.0.5:7400", "tcp://[fd00::5]:7400"}
    monkeypatch.setattr(container, "is_on_this_machine", of_pod.__contains__)
    assert container.is_own_address(f"tcp://{host}:7400", bind) == is_own


@pytest.mark.slow
@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_own_node_of_the_container_is_no_success(
    findings_of: Any, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    port = free_port()
    monkeypatch.setenv("CRDTPUBSUB_BIND", f"tcp://{host}:{port}")
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", f"tcp://127.0.0.1:{port}")
    monkeypatch.setenv("CRDTPUBSUB_SECRET", SECRET)
    with SyncNode.from_env():
        said = findings_of("--timeout", "30")
    assert said.keys() == {"met", "alone"}
    assert said["met"].endswith("in this container or host")


@pytest.mark.slow
def test_doctor_recognises_a_listener_that_is_no_node(findings_of: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        said = findings_of(f"tcp://127.0.0.1:{server.getsockname()[1]}", "--timeout", "0.2")
    assert set(said) == {"no_node"}


@pytest.mark.slow
def test_another_cluster(world: str, wait_for_finding: Any) -> None:
    with node(bind=BIND) as seed:
        said = wait_for_finding("cluster", seed, "--cluster", "blue")
        assert set(said) == {"cluster"}
        assert "another cluster: 'default'" in said["cluster"]
    bound = f"tcp://127.0.0.1:{free_port()}"
    with node(bind=BIND, cluster="blue", seeds=[bound]):  # both ways unknown names: heard
        assert "another cluster" in wait_for_finding("cluster", "--bind", bound)["cluster"]


def test_doctor_names_the_other_clusters_on_this_host(world: str, findings_of: Any) -> None:
    with node(cluster="shop"), node(cluster="staging"):
        said = findings_of("--timeout", "0.2")
    assert said.keys() == {"cluster"}
    assert (
        f"{world}{os.sep}crdtpubsub, but there are nodes of 'shop', 'staging':" in said["cluster"]
    )


def test_doctor_recognises_a_proxy_without_a_node(findings_of: Any) -> None:
    async def close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    with proxy(close) as front:
        said = findings_of(front, "--timeout", "0.2")
    assert said.keys() == {"no_node"}
    assert "proxy" in said["no_node"]


@pytest.mark.slow
def test_doctor_reports_a_path_that_drops_large_packets(world: str, wait_for_finding: Any) -> None:
    target = free_port()

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while 0 < len(data := await reader.read(65536)) <= 1400:
            writer.write(data)
        while await reader.read(65536):  # TCP delivers nothing behind a lost packet
            pass
        writer.close()

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        back, forth = await asyncio.open_connection("127.0.0.1", target)
        try:
            await asyncio.gather(pump(reader, forth), pump(back, writer), return_exceptions=True)
        finally:
            forth.transport.abort()

    with proxy(carry) as front, node(bind=f"tcp://127.0.0.1:{target}", advertise=front):
        said = wait_for_finding("large_packets", front)
    assert said.keys() == {"met", "large_packets"}
    assert "MTU" in said["large_packets"]


def test_another_version(wait_for_finding: Any) -> None:
    bound = f"tcp://127.0.0.1:{free_port()}"
    with subprocess.Popen(
        [sys.executable, "-c", OTHER_VERSION, bound], cwd=ROOT, stdin=subprocess.PIPE
    ) as other:
        try:
            assert "another wire version" in wait_for_finding("version", "--bind", bound)["version"]
        finally:
            other.kill()


@pytest.mark.slow
def test_secrets(
    world: str, findings_of: Any, wait_for_finding: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    with node(bind=BIND, secret=SECRET) as secret, node(bind=BIND, insecure=True) as plain:
        assert "uses a secret" in wait_for_finding("secret", secret)["secret"]
        assert "uses a secret" in findings_of(secret, "--insecure", "--timeout", "0.2")["secret"]
        assert "pass --insecure" in findings_of(plain, "--timeout", "0.2")["secret"]
        monkeypatch.setenv("CRDTPUBSUB_SECRET", OTHER_SECRET)
        assert "uses no secret" in findings_of(plain, "--timeout", "0.2")["secret"]
        assert "the secrets differ" in wait_for_finding("secret", secret)["secret"]


def test_doctor_reports_a_node_that_dials_it_with_a_wrong_secret(
    wait_for_finding: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    doctor = f"tcp://127.0.0.1:{free_port()}"
    monkeypatch.setenv("CRDTPUBSUB_SECRET", SECRET)
    with SyncNode(BIND, seeds=[doctor], secret=OTHER_SECRET):
        assert wait_for_finding("secret_of_others", "--bind", doctor)


@pytest.mark.slow
def test_doctor_reports_an_unreachable_advertised_address(
    world: str, wait_for_finding: Any
) -> None:
    dead = f"tcp://127.0.0.1:{free_port()}"
    with node(bind=BIND) as seed:
        said = wait_for_finding("advertised", seed, *TCP, "--advertise", dead)
        assert "nothing listens" in said["advertised"]
    port = free_port()
    with node(bind=f"tcp://127.0.0.1:{port}", advertise=dead):
        said = wait_for_finding("peer_advertised", f"tcp://127.0.0.1:{port}")
        assert dead in said["peer_advertised"]


def test_a_name_that_two_nodes_share(world: str, findings_of: Any) -> None:
    with node(name="twin"), node(name="twin"):
        assert "2 running nodes have this name" in findings_of()["name_shared"]


@pytest.mark.slow
@suspends
@pytest.mark.parametrize("transport", ["local", "tcp", "redis", "nats"])
def test_frozen_worker_is_named_and_a_killed_one_is_not(transport, world, findings_of):
    with ExitStack() as stack:
        options, flags = {}, []
        if transport in KINDS:
            options = {"broker": stack.enter_context(Broker(transport)).url}
            flags = ["--broker", options["broker"]]
        elif transport == "tcp":
            options = {"bind": "tcp://127.0.0.1:*"}
        healthy = stack.enter_context(SyncNode(name="healthy", **options))
        if transport == "tcp":
            flags = ["--seed", healthy.endpoint]
        worker = stack.enter_context(running(world, "sub", "room", "--name", "frozen", *flags))
        healthy.wait_for("room", timeout=3 * WAIT_S)
        with paused(worker.process.pid):
            assert "does not answer" in findings_of(*flags)["silent"]  # no node has hidden it yet
            wait_until(lambda: not healthy.count("room"), timeout=3 * WAIT_S)
            assert f"pid {worker.process.pid} on" in findings_of(*flags)["silent"]
            for listing in (["peers"], ["channels"], ["members", "room"]):
                done = run(world, *listing, *flags)
                assert (done.returncode, "node 'frozen' at" in done.stderr) == (0, True), done
        healthy.wait_for("room", timeout=3 * WAIT_S)
        worker.process.kill()
        wait_until(lambda: not healthy.count("room"), timeout=3 * WAIT_S)
        assert "silent" not in findings_of(*flags, code=0)
        if transport not in KINDS:  # there it may only have lost the broker
            assert "does not answer" not in run(world, "peers", *flags).stderr


@pytest.mark.slow
@suspends
def test_errors_name_the_process_of_a_socket_file(world, findings_of):
    with running(world, "sub", "room") as worker:
        with SyncNode() as witness:
            witness.wait_for("room", timeout=3 * WAIT_S)
        place = f".sock (pid {worker.process.pid})"
        with paused(worker.process.pid):
            with SyncNode() as script:
                with pytest.raises(NotSeenError, match=re.escape(place)):
                    script.synced(timeout=0.1)
                with pytest.raises(UnreachableError, match=re.escape(place)):
                    script.publish("room", 1, confirm=0.1).check()
                with pytest.raises(DrainError, match=re.escape(place)):
                    script.drain(timeout=0.1)
            assert place in findings_of("--timeout", "1")["silent"]
