"""`bind`, `advertise` and `seeds` accept the documented forms, and an error says what to change."""

import contextlib

import pytest

from crdtpubsub import BindError, Config, ConfigError, Node
from tests.contract.helpers import ENV_SECRET
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port
from tests.support.systems import needs_linux, needs_unix

pytestmark = pytest.mark.net


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"bind": "nonsense"}, "tcp://host:port"),
        ({"bind": "udp://127.0.0.1:7400"}, "tcp://host:port"),
        ({"bind": "tcp://"}, "tcp://host:port"),
        ({"bind": ""}, "tcp://host:port"),
        ({"bind": "tcp://::1:80"}, r"needs brackets, as in tcp://[::1]:7400"),
        ({"bind": "tcp://0.0.0.0:7400"}, "insecure=True"),
        ({"bind": "tcp://*:7400"}, "insecure=True"),
        ({"bind": "tcp://192.0.2.1:7400"}, "insecure=True"),
        ({"bind": "tcp://[::]:7400"}, "insecure=True"),
        ({"bind": "tcp://0.0.0.0:7400", "insecure": True}, "advertise"),
        ({"bind": "tcp://*:7400", "insecure": True}, "advertise"),
        ({"advertise": "nonsense"}, "advertise"),
        ({"advertise": "tcp://host"}, "advertise"),
        pytest.param(
            {"advertise": "tcp://host:*", "bind": "ipc://path"},
            "stands for the bound port",
            marks=needs_unix("ipc://"),
        ),
        ({"seeds": "tcp://127.0.0.1:7400"}, "seeds must be a list"),
        ({"bind": 7400}, "such as 'tcp://127.0.0.1:7400'"),
        ({"bind": b"tcp://127.0.0.1:7400"}, "must be a str"),
        ({"seeds": None}, "pass [] for no seeds"),
        ({"seeds": 7400}, "pass [] for no seeds"),
        ({"seeds": b"tcp://127.0.0.1:7400"}, "list of endpoints"),
        ({"seeds": ["nonsense"]}, "nonsense"),
        ({"seeds": ["tcp://127.0.0.1:0"]}, "each seed must be"),
        ({"seeds": ["tcp://127.0.0.1:99999"]}, "each seed must be"),
        ({"seeds": ["tcp://127.0.0.1:7400", 5]}, "each seed must be"),
    ],
)
def test_constructor_rejects_invalid_options(options, expected):
    with pytest.raises(ConfigError) as caught:
        Node(**options)
    assert expected in str(caught.value)


@pytest.mark.parametrize(
    ("bind", "why"),
    [
        ("tcp://127.0.0.1:99999", "1 to 65535"),
        ("tcp://127.0.0.1:http", "the port must be a number"),
        ("tcp://127.0.0.1", r"the port is missing, as in 127\.0\.0\.1:7400"),
        ("tcp://[::1]:", "the port is missing"),
        pytest.param("ipc:///no/such/dir", "", marks=needs_unix("ipc://")),
    ],
)
@async_test
async def test_invalid_bind_raises_at_start(bind, why):
    node = Node(bind=bind)
    with pytest.raises(BindError, match=f"cannot listen on .*{why}"):
        await node.start()


@async_test
async def test_nodes_connect_by_shorthand_endpoints():
    async with Node("127.0.0.1:*", name="there") as there:
        port = there.endpoint.rpartition(":")[2]
        async with Node(seeds=[f"LOCALHOST:{port}/"]) as node:
            await until(lambda: [p.name for p in node.peers() if p.linked] == ["there"])


@needs_linux("the interface lo")
@async_test
async def test_interface_that_is_the_loopback_warns_too(caplog):
    async with Node("tcp://lo:*", insecure=True) as node:
        await until(lambda: f"resolves to {node.endpoint}" in caplog.text)


# ---------------------------------------------------------------- port ranges


@pytest.mark.slow
@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize(
    ("bind", "advertise"),
    [
        ("tcp://*:{first}-{last}", "tcp://127.0.0.1:*"),
        ("tcp://0.0.0.0:*", ""),
        pytest.param("tcp://*:{first}-{last}", "", marks=pytest.mark.nightly),
        pytest.param("tcp://0.0.0.0:*", "tcp://127.0.0.1:*", marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_workers_with_the_same_variables_share_a_host(bind, advertise, monkeypatch):
    """As in a pod: the first has the port to which the name of the service leads."""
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


@async_test
async def test_seed_port_leads_to_the_new_workers_after_a_reload():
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


@pytest.mark.usefixtures("private_network")
@pytest.mark.parametrize(
    "bind", ["127.0.0.1:{first}-{last}", "*:{first}-{last}", "*:{first}-65535"]
)
@async_test
async def test_successor_on_the_seed_port_reaches_the_other_workers(bind):
    """It is its own seed, and the others do not dial a node that has left."""
    first = free_port(count=4)

    def worker():
        return Node(
            bind.format(first=first, last=first + 3),
            advertise="tcp://127.0.0.1:*",
            seeds=[f"tcp://127.0.0.1:{first}"],
            insecure=True,
            config=Config(discovery_interval_s=1000),  # no later search hides a missed one
            wait_for_peers=False,
        )

    async with worker() as old, worker() as server, server.subscribe("news") as news:
        await old.wait_for("news", timeout=WAIT_S)
        await old.close()
        async with worker() as new:
            assert new.endpoint == f"tcp://127.0.0.1:{first}"
            await new.publish("news", "first")
            assert (await news.get(timeout=WAIT_S)).data == "first"
