"""Configuration from environment variables, and the errors for invalid values."""

import contextlib
import socket
from collections.abc import Callable
from typing import Any

import pytest

from crdtpubsub import BindError, Config, ConfigError, InvalidNameError, Node, SyncNode
from crdtpubsub.testing import private_cluster
from tests.contract.helpers import ENV_SECRET
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port


@pytest.mark.parametrize(
    ("variable", "text", "expected"),
    [
        ("BIND", "nonsense", "tcp://host:port"),
        ("SEEDS", "tcp://127.0.0.1:7400,dns://x", "dns://name:port"),
        ("ADVERTISE", "here", "the port is missing"),
        ("NAME", "a\tb", "control characters"),
        ("CLUSTER", "x" * 256, "1 to 255 bytes"),
        ("SECRET", "short", "64 hexadecimal digits"),
    ],
)
def test_invalid_variable_is_named(
    variable: str, text: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(f"CRDTPUBSUB_{variable}", text)
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{variable}:? .*{expected}"):
        Node.from_env()


def test_missing_options_name_the_variables_that_require_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://0.0.0.0:7400")
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_BIND=.* add CRDTPUBSUB_SECRET "):
        Node.from_env()
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_BIND=.* add secret= "):
        SyncNode.shared(secret=None)
    with pytest.raises(ConfigError, match=r"^bind=.* add secret= "):
        Node("tcp://0.0.0.0:7400")
    monkeypatch.setenv("CRDTPUBSUB_SECRET", ENV_SECRET)
    with pytest.raises(ConfigError, match=r"add CRDTPUBSUB_ADVERTISE=.* add CRDTPUBSUB_SEEDS,"):
        Node.from_env()


@pytest.mark.parametrize("make", [Node, Node.from_env, SyncNode.shared])
@pytest.mark.parametrize("argument", ["name", "cluster"])
def test_invalid_name_is_reported_with_its_argument(make: Any, argument: str) -> None:
    with pytest.raises(InvalidNameError, match=f"^invalid {argument} '': must be") as caught:
        make(**{argument: ""})
    assert caught.value.kind == "name"


@pytest.mark.net
def test_taken_port_suggests_a_range_for_the_setting_that_was_used(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def advice(start: Callable[[], object]) -> str:
        with pytest.raises(BindError) as caught:
            start()
        error = caught.value
        assert error.reason.endswith(" in use")
        return str(error).removeprefix(f"cannot listen on {error.endpoint}: {error.reason}; ")

    port = free_port(count=32)
    bind, ports = f"tcp://127.0.0.1:{port}", f"give it a port range: tcp://127.0.0.1:{port}-"
    with SyncNode(bind):
        assert (
            advice(SyncNode(bind).start) == f"if several processes share bind, {ports}{port + 31}"
        )
        assert advice(SyncNode(f"{bind}-{port}").start) == "widen the port range in bind"
        monkeypatch.setenv("CRDTPUBSUB_BIND", bind)
        assert f"share CRDTPUBSUB_BIND, {ports}" in advice(SyncNode.from_env().start)
        assert f"share bind, {ports}" in advice(SyncNode.from_env(bind=bind).start)
        monkeypatch.setenv("CRDTPUBSUB_ADVERTISE", bind)
        assert advice(SyncNode.shared).endswith("use * as the port of CRDTPUBSUB_ADVERTISE")


@pytest.mark.parametrize(
    "make", [Node, SyncNode, Node.from_env, SyncNode.from_env, SyncNode.shared]
)
@pytest.mark.parametrize(
    ("variable", "text"),
    [("SEED", "tcp://127.0.0.1:1"), ("SECRET", ""), ("SEEDS", ""), ("CLUSTER", "shop-${STAGE}")],
)
def test_no_node_is_created_with_a_mistaken_variable(make, variable, text, monkeypatch):
    monkeypatch.setenv(f"CRDTPUBSUB_{variable}", text)
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{variable} "):
        make()


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize("bind", ["tcp://*:{first}-{last}", "tcp://0.0.0.0:*"])
@pytest.mark.parametrize("advertise", ["tcp://127.0.0.1:*", ""])
def test_workers_with_the_same_variables_share_a_host(
    bind: str, advertise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a pod: the first has the port to which the name of the service leads."""

    @async_test
    async def share() -> None:
        first = free_port(count=4)
        for name, text in {
            "BIND": bind.format(first=first, last=first + 3),
            "ADVERTISE": advertise,
            "SEEDS": f"dns://localhost:{first}",
            "NAME": "web-0",
            "SECRET": ENV_SECRET,
        }.items():
            monkeypatch.setenv(f"CRDTPUBSUB_{name}", text)
        async with contextlib.AsyncExitStack() as workers:
            nodes = [await workers.enter_async_context(Node.from_env()) for _ in range(4)]
            ports = range(first, first + 4)
            assert [node.endpoint for node in nodes] == [f"tcp://127.0.0.1:{n}" for n in ports]
            assert [node.name for node in nodes] == ["web-0", *(f"web-0:{n}" for n in ports[1:])]
            await until(lambda: all(sum(p.linked for p in n.peers()) == 3 for n in nodes))
            if "-" in bind:
                with pytest.raises(BindError, match=f"{first}-{first + 3}: Address already in use"):
                    await Node.from_env().start()

    share()


@pytest.mark.net
@pytest.mark.usefixtures("private_network")
def test_pod_may_have_an_ipv6_address_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kubernetes puts it into `tcp://$(POD_IP):*` without brackets."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6")

    @async_test
    async def scenario() -> None:
        monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://*:*")
        monkeypatch.setenv("CRDTPUBSUB_ADVERTISE", "tcp://::1:*")
        monkeypatch.setenv("CRDTPUBSUB_SECRET", ENV_SECRET)
        async with Node.from_env() as one, Node.from_env(seeds=[one.endpoint]) as two:
            assert one.endpoint.startswith("tcp://[::1]:")
            await until(lambda: [p.linked for p in (*one.peers(), *two.peers())] == [True, True])

    scenario()


@pytest.mark.net
def test_nodes_from_the_environment_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    @async_test
    async def scenario() -> None:
        monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://127.0.0.1:*")
        monkeypatch.setenv("CRDTPUBSUB_SECRET", f"{ENV_SECRET}, {'7a' * 32}")
        monkeypatch.setenv("CRDTPUBSUB_NAME", "first")
        async with Node.from_env() as first:
            assert first.name == "first"
            monkeypatch.setenv("CRDTPUBSUB_SEEDS", f"{first.endpoint}, dns://localhost:1")
            async with Node.from_env(name="second", secret=ENV_SECRET) as second:
                await until(lambda: [p.name for p in second.peers() if p.linked] == ["first"])

    scenario()


def test_variable_overridden_by_an_argument_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", "nonsense")
    assert Node.from_env(seeds=[], name="n").name == "n"


@pytest.mark.net
@async_test
async def test_seed_port_leads_to_the_new_workers_after_a_reload() -> None:
    first = free_port(count=32)
    bind, config = f"tcp://127.0.0.1:{first}-{first + 31}", Config(discovery_interval_s=0.1)
    seeds = [f"tcp://127.0.0.1:{first}"]
    async with (
        Node(bind, wait_for_peers=False) as old,
        Node(bind, seeds=seeds, config=config, wait_for_peers=False) as new,
    ):
        await new.client("c").join("room")
        await old.close()
        async with Node(seeds=seeds, wait_for_peers=False) as visitor:
            (member,) = await visitor.wait_for("room", timeout=WAIT_S)
            assert member.node == new.id


@pytest.mark.net
@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize(
    "bind", ["127.0.0.1:{first}-{last}", "*:{first}-{last}", "*:{first}-65535"]
)
@async_test
async def test_successor_on_the_seed_port_reaches_the_other_workers(bind: str) -> None:
    """It is its own seed, and the others do not dial a node that has left."""
    first = free_port(count=4)

    def worker() -> Node:
        return Node(
            bind.format(first=first, last=first + 3),
            advertise="tcp://127.0.0.1:*",
            seeds=[f"tcp://127.0.0.1:{first}"],
            insecure=True,
            config=Config(discovery_interval_s=1000),
            wait_for_peers=False,
        )

    async with worker() as old, worker() as server, server.subscribe("news") as news:
        await old.wait_for("news", timeout=WAIT_S)
        await old.close()
        async with worker() as new:
            assert new.endpoint == f"tcp://127.0.0.1:{first}"
            await new.publish("news", "first")
            assert (await news.get(timeout=WAIT_S)).data == "first"


def names_met(node: SyncNode) -> list[str]:
    return [peer.name for peer in node.met(timeout=WAIT_S)]


@pytest.mark.net
@pytest.mark.parametrize("bind", [{}, {"bind": "tcp://127.0.0.1:*"}], ids=["plain", "bound"])
@async_test
async def test_constructor_reads_the_cluster_and_the_secret(bind, monkeypatch):
    async with Node(**bind, name="shop", cluster="shop", secret=ENV_SECRET) as shop:
        seeds = {"seeds": [shop.endpoint]} if bind else {}
        for name, text in {"CLUSTER": "shop", "SECRET": ENV_SECRET, "NAME": "web"}.items():
            monkeypatch.setenv(f"CRDTPUBSUB_{name}", text)
        async with Node(**seeds) as node:
            assert node.name == "web"
            assert [peer.name for peer in await node.met(timeout=WAIT_S)] == ["shop"]


@pytest.mark.net
def test_constructor_reads_the_addresses_and_the_state_directory(monkeypatch, tmp_path):
    with SyncNode("tcp://127.0.0.1:*", name="seed") as seed:
        monkeypatch.setenv("CRDTPUBSUB_SEEDS", seed.endpoint)
        monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", str(tmp_path / "state"))
        with SyncNode() as node:
            assert names_met(node) == ["seed"]
            assert (tmp_path / "state").is_dir()


@pytest.mark.net
def test_argument_of_the_constructor_wins_even_if_it_is_none(monkeypatch):
    with SyncNode(name="open", cluster="default") as other:
        for name in ("CLUSTER", "SECRET", "SECRET_FILE", "NAME", "STATE_DIR"):
            monkeypatch.setenv(f"CRDTPUBSUB_{name}", "${NOT_SET}")
        with SyncNode(cluster="default", secret=None, name=None, state_dir=None) as node:
            assert names_met(node) == [other.name]


@pytest.mark.parametrize("kind", [Node, SyncNode])
@pytest.mark.parametrize("variable", ["BIND", "SEEDS", "ADVERTISE", "BROKER"])
@pytest.mark.parametrize(
    "address", [{"bind": "tcp://127.0.0.1:*"}, {"seeds": []}, {"broker": None}], ids=str
)
def test_constructor_with_an_address_reads_no_address_variable(
    kind, variable, address, monkeypatch
):
    monkeypatch.setenv(f"CRDTPUBSUB_{variable}", "nonsense")
    with pytest.raises(ConfigError, match=f"CRDTPUBSUB_{variable}"):
        kind()
    assert kind(**address, name="made").name == "made"


@pytest.mark.net
def test_node_with_addresses_from_before_a_private_cluster_does_not_start(monkeypatch):
    with SyncNode("tcp://127.0.0.1:*") as production:
        monkeypatch.setenv("CRDTPUBSUB_SEEDS", production.endpoint)
        made_at_import = SyncNode()
        with private_cluster():
            with pytest.raises(ConfigError, match="before private_cluster began"):
                made_at_import.start()
            with SyncNode() as made_in_the_test:
                assert not made_in_the_test.met(0, timeout=WAIT_S)
        assert not production.peers()
