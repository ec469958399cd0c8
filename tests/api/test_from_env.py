"""Configuration from environment variables, and the errors for invalid values."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from benchmarks.ports import free_port
from crdtpubsub import BindError, Config, ConfigError, Node, SyncNode
from crdtpubsub.api.environment import make_from_environment, read_environment
from crdtpubsub.runtime.first_port import cover_first_port
from crdtpubsub.transport.zmq import ZmqTransport
from tests.api.helpers import WAIT_S, until
from tests.coroutines import async_test

SECRET = "s" * 32


@pytest.mark.parametrize(
    ("variable", "text", "says"),
    [
        ("BIND", "nonsense", "tcp://host:port"),
        ("SEEDS", "tcp://127.0.0.1:7400,dns://x", "dns://name:port"),
        ("ADVERTISE", "here", "the port is missing"),
        ("NAME", "a\tb", "control characters"),
        ("CLUSTER", "x" * 256, "1 to 255 bytes"),
        ("SECRET", "short", "at least 16"),
    ],
)
def test_a_variable_that_makes_no_sense_is_named(
    variable: str, text: str, says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(f"CRDTPUBSUB_{variable}", text)
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{variable}:? .*{says}"):
        Node.from_env()


def test_missing_options_name_the_variables_that_require_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://0.0.0.0:7400")
    with pytest.raises(ConfigError, match=r"secret=.*CRDTPUBSUB_BIND"):
        Node.from_env()
    monkeypatch.setenv("CRDTPUBSUB_SECRET", SECRET)
    with pytest.raises(ConfigError, match=r"advertise=.*CRDTPUBSUB_BIND, CRDTPUBSUB_SECRET"):
        Node.from_env()


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> Callable[..., tuple[dict[str, Any], list[str]]]:
    """The arguments that variables give, and the warnings."""
    for name in os.environ:
        if name.startswith("CRDTPUBSUB_"):
            monkeypatch.delenv(name)

    def read(**variables: str) -> tuple[dict[str, Any], list[str]]:
        for name, text in variables.items():
            monkeypatch.setenv(f"CRDTPUBSUB_{name}", text)
        words: list[str] = []
        try:
            return make_from_environment(lambda **given: given, {}, words.append), words
        finally:
            for name in variables:
                monkeypatch.delenv(f"CRDTPUBSUB_{name}")

    return read


AROUND: Final = (" {}", "{} ", "{}\n", "{}\r", '"{}"', "'{}'", '"{}"\r\n', "\ufeff{}")
"""The padding and quotes that `.env` files, compose files and Kubernetes secrets add to a value."""


@pytest.mark.parametrize("around", AROUND)
def test_quotes_and_spaces_around_a_variable_are_removed(around: str, read: Any) -> None:
    values = {
        "BIND": "tcp://127.0.0.1:*",
        "SEEDS": "tcp://web-1:7400",
        "ADVERTISE": "tcp://web-2:7400",
        "NAME": "web-2",
    }
    given, words = read(**{name: around.format(text) for name, text in values.items()})
    assert given == {
        "bind": "tcp://127.0.0.1:*",
        "seeds": ("tcp://web-1:7400",),
        "advertise": "tcp://web-2:7400",
        "name": "web-2",
    }
    assert words == []


def test_cluster_name_from_the_environment_keeps_its_meaning(read: Any) -> None:
    """A running cluster may have the quotes in its name."""
    assert read(CLUSTER="prod\r\n") == ({"cluster": "prod"}, [])
    assert read(CLUSTER='"prod"\n') == ({"cluster": "prod"}, [])
    assert read(CLUSTER="a b") == ({"cluster": "a b"}, [])
    for text in ('"prod"', " prod", "prod "):
        given, (words,) = read(CLUSTER=text)
        assert given == {"cluster": text}
        assert words.startswith("CRDTPUBSUB_CLUSTER: ")
        assert "does not meet those of cluster 'prod'" in words


def test_unknown_variable_is_reported_with_the_right_one(read: Any) -> None:
    for name, meant in {
        "SEED": "SEEDS", "PEERS": "SEEDS", "ADVERTISED": "ADVERTISE", "NODE_NAME": "NAME",
        "SECRETFILE": "SECRET_FILE", "PASSWORD": "SECRET", "PORT": "BIND", "seeds": "SEEDS",
    }.items():  # fmt: skip
        assert read(**{name: "1"}) == (
            {},
            [f"CRDTPUBSUB_{name} is not a setting, and is ignored: use CRDTPUBSUB_{meant}"],
        )
    assert "insecure=True" in read(INSECURE="1")[1][0]
    assert "the settings are CRDTPUBSUB_BIND, CRDTPUBSUB_SEEDS" in read(XYZ="1")[1][0]


def test_variables_of_kubernetes_services_are_ignored(read: Any) -> None:
    links = {
        "SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "7400", "SERVICE_PORT_GOSSIP": "7400",
        "PORT": "tcp://10.0.0.1:7400", "PORT_7400_TCP": "tcp://10.0.0.1:7400",
        "PORT_7400_TCP_ADDR": "10.0.0.1", "SEEDS_SERVICE_HOST": "10.0.0.2",
    }  # fmt: skip
    assert read(**links) == ({}, [])


def test_a_secret_from_a_file(read: Any, tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.write_text(f"# of production\n{SECRET}\n")
    assert read(SECRET_FILE=f"{path}\n") == ({"secret": (SECRET,)}, [])
    assert read(SECRET_FILE=str(path), SECRET="") == ({"secret": (SECRET,)}, [])
    given, (words,) = read(SECRET_FILE=str(path), SECRET="t" * 32)
    assert given == {"secret": ("t" * 32,)}
    assert words == "CRDTPUBSUB_SECRET_FILE is ignored, since CRDTPUBSUB_SECRET is set"
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_SECRET_FILE .*nowhere cannot be read"):
        read(SECRET_FILE=str(tmp_path / "nowhere"))
    assert read(SECRET="/" + "s" * 300) == ({"secret": ("/" + "s" * 300,)}, [])  # too long a name
    given, (words,) = read(SECRET=str(path))
    assert given == {"secret": (str(path),)}
    assert "to read the file, set CRDTPUBSUB_SECRET_FILE" in words


def test_empty_secret_or_seeds_are_reported(read: Any) -> None:
    assert read(SECRET="") == ({}, ["CRDTPUBSUB_SECRET is empty: this node uses no secret"])
    assert read(SEEDS=" ") == ({}, ["CRDTPUBSUB_SEEDS contains no endpoint"])
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_SECRET is empty"):
        read(SECRET="\n")


def test_a_warning_names_the_line_that_reads_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CRDTPUBSUB_SEED", "tcp://127.0.0.1:7400")
    for kind in (Node, SyncNode):
        with pytest.warns(UserWarning, match="use CRDTPUBSUB_SEEDS") as caught:
            kind.from_env()
        assert caught[0].filename == __file__


@pytest.mark.net
@pytest.mark.parametrize("bind", ["tcp://*:{first}-{last}", "tcp://0.0.0.0:*"])
def test_workers_with_the_same_variables_share_a_host(
    bind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a pod: the first has the port to which the name of the service leads."""

    @async_test
    async def share() -> None:
        first = free_port(count=4)
        for name, text in {
            "BIND": bind.format(first=first, last=first + 3),
            "ADVERTISE": "tcp://127.0.0.1:*",
            "SEEDS": f"dns://localhost:{first}",
            "NAME": "web-0",
            "SECRET": SECRET,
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
def test_a_pod_may_have_an_ipv6_address_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kubernetes puts it into `tcp://$(POD_IP):*` without brackets."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6")

    @async_test
    async def meet() -> None:
        monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://*:*")
        monkeypatch.setenv("CRDTPUBSUB_ADVERTISE", "tcp://::1:*")
        monkeypatch.setenv("CRDTPUBSUB_SECRET", SECRET)
        async with Node.from_env() as one, Node.from_env(seeds=[one.endpoint]) as two:
            assert one.endpoint.startswith("tcp://[::1]:")
            await until(lambda: [p.linked for p in (*one.peers(), *two.peers())] == [True, True])

    meet()


@pytest.mark.net
def test_nodes_from_the_environment_meet(monkeypatch: pytest.MonkeyPatch) -> None:
    @async_test
    async def meet() -> None:
        monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://127.0.0.1:*")
        monkeypatch.setenv("CRDTPUBSUB_SECRET", f"{SECRET}, {'t' * 32}")
        monkeypatch.setenv("CRDTPUBSUB_NAME", "first")
        async with Node.from_env() as first:
            assert first.name == "first"
            monkeypatch.setenv("CRDTPUBSUB_SEEDS", f"{first.endpoint}, dns://localhost:1")
            async with Node.from_env(name="second", secret=SECRET) as second:
                await until(lambda: [p.name for p in second.peers() if p.linked] == ["first"])

    meet()


def test_variable_overridden_by_an_argument_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", "nonsense")
    assert Node.from_env(seeds=[], name="n").name == "n"


@pytest.mark.net
@async_test
async def test_seed_port_leads_to_the_new_workers_after_a_reload() -> None:
    first = free_port(count=4)
    bind, config = f"tcp://127.0.0.1:{first}-{first + 31}", Config(discovery_interval_s=0.1)
    seeds = [f"tcp://127.0.0.1:{first}"]
    async with Node(bind) as old, Node(bind, seeds=seeds, config=config) as new:
        await new.client("c").join("room")
        await old.close()
        async with Node(seeds=seeds) as visitor:
            (member,) = await visitor.wait_for("room", timeout=WAIT_S)
            assert member.node == new.id


@pytest.mark.net
@pytest.mark.parametrize(("ports", "covered"), [(2, False), (4, False), (5, True)])
def test_first_port_is_left_to_new_workers_of_a_narrow_range(ports: int, covered: bool) -> None:
    first = free_port()
    own, peer = (f"tcp://127.0.0.1:{first + n}" for n in (1, 2))
    with contextlib.closing(ZmqTransport()) as transport, socket.socket() as visitor:
        cover_first_port(
            transport, range(first, first + ports), bound=own, advertised=own, peers=[peer]
        )
        assert (visitor.connect_ex(("127.0.0.1", first)) == 0) == covered


@pytest.mark.parametrize("text", ["[tcp://a:1, tcp://b:2]", "['tcp://a:1', 'tcp://b:2']"])
def test_seeds_may_be_a_list_in_brackets(text: str) -> None:
    given = read_environment({"CRDTPUBSUB_SEEDS": text}, pytest.fail)
    assert given == {"seeds": ("tcp://a:1", "tcp://b:2")}
