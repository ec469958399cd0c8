"""A node reads its settings from environment variables, and rejects those that look mistaken."""

import pytest

from crdtpubsub import ConfigError, Node, SyncNode
from tests.contract.helpers import ENV_SECRET
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port
from tests.support.systems import needs_unix

MAKERS = [Node, SyncNode, Node.from_env, SyncNode.from_env, SyncNode.shared]
EMPTY = ("", " ", '""', "\r\n")


@pytest.fixture
def create(monkeypatch):
    """Return a function that creates a node under these variables, without starting it."""

    def create(arguments=(), /, **variables):
        with monkeypatch.context() as patch:
            for name, text in variables.items():
                patch.setenv(f"CRDTPUBSUB_{name}", text)
            return Node.from_env(**dict(arguments))

    return create


def names_met(node):
    return [peer.name for peer in node.met(timeout=WAIT_S)]


# ---------------------------------------------------------------- valid settings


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


@pytest.mark.parametrize("variable", ["BIND", "SEEDS", "ADVERTISE", "BROKER"])
@pytest.mark.parametrize(
    "address", [{"bind": "tcp://127.0.0.1:*"}, {"seeds": []}, {"broker": None}], ids=str
)
def test_constructor_with_an_address_reads_no_address_variable(variable, address, monkeypatch):
    monkeypatch.setenv(f"CRDTPUBSUB_{variable}", "nonsense")
    for kind in (Node, SyncNode):
        with pytest.raises(ConfigError, match=f"CRDTPUBSUB_{variable}"):
            kind()
        assert kind(**address, name="made").name == "made"


@pytest.mark.net
@pytest.mark.parametrize(
    "around", [" {}", "{} ", "{}\n", "{}\r", '"{}"', "'{}'", '"{}"\r\n', "\ufeff{}"]
)
@async_test
async def test_quotes_and_spaces_around_a_variable_are_removed(around, create):
    """`.env` files, compose files and Kubernetes secrets add them."""
    async with Node("tcp://127.0.0.1:*", name="seed", cluster="prod") as seed:
        own = f"tcp://127.0.0.1:{free_port()}"
        values = {"BIND": own, "ADVERTISE": own, "SEEDS": seed.endpoint, "CLUSTER": "prod"}
        padded = {name: around.format(text) for name, text in values.items()}
        async with create(**padded, NAME=around.format("web-2")) as node:
            assert (node.name, node.endpoint) == ("web-2", own)
            assert [peer.name for peer in await node.met(timeout=WAIT_S)] == ["seed"]


@pytest.mark.net
@pytest.mark.parametrize("form", ["{}, {}", "[{}, {}]", "['{}', '{}']"])
@async_test
async def test_seeds_are_a_list_with_or_without_brackets(form, create):
    async with (
        Node("tcp://127.0.0.1:*") as one,
        Node("tcp://127.0.0.1:*") as two,
        create(SEEDS=form.format(one.endpoint, two.endpoint)) as node,
    ):
        await node.met(2, timeout=WAIT_S)


@pytest.mark.net
@async_test
async def test_secret_comes_from_a_variable_or_a_file(create, tmp_path):
    path = tmp_path / "key"
    path.write_text(f'# of production\n"{ENV_SECRET}"\n')
    async with Node("tcp://127.0.0.1:*", secret=ENV_SECRET) as seed:
        for variables in (
            {"SECRET_FILE": f"{path}\n"},
            {"SECRET_FILE": str(path), "SECRET": ""},
            {"SECRET_FILE": "", "SECRET": f"{ENV_SECRET}, {'7a' * 32}"},
        ):
            async with create(SEEDS=seed.endpoint, **variables) as node:
                await node.met(1, timeout=WAIT_S)
    with pytest.raises(ConfigError, match="are both set"):
        create(SECRET_FILE=str(path), SECRET="7a" * 32)
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_SECRET_FILE .*nowhere cannot be read"):
        create(SECRET_FILE=str(tmp_path / "nowhere"))
    with pytest.raises(ConfigError, match="to read the file, set CRDTPUBSUB_SECRET_FILE"):
        create(SECRET=str(path))


@pytest.mark.parametrize("name", ["NAME", "BIND", "ADVERTISE", "STATE_DIR"])
def test_empty_variable_counts_as_unset(name, create):
    for empty in EMPTY:
        assert create(**{name: empty}).name.startswith("node-")


def test_empty_variable_is_accepted_if_another_replaces_it(create):
    create(SEEDS="", BROKER="redis://localhost", CLUSTER="shop")
    create(BROKER="", SEEDS="tcp://127.0.0.1:7400")
    create(BROKER="", SEEDS="", BIND="tcp://127.0.0.1:7400")
    create({"seeds": ["tcp://127.0.0.1:7400"]}, BROKER="")


def test_dollar_sign_in_a_password_is_accepted(create):
    create(BROKER="redis://:pa$SWORD%ABC%2F@localhost", CLUSTER="shop")


def test_other_variables_are_ignored(create):
    create(**dict.fromkeys(["XYZ", "VERSION", "USER", "WORKERS", "IMAGE_NAME", "LOG_LEVEL"], "1"))
    create(BROKER_PASSWORD="x", BROKER="redis://localhost", CLUSTER="shop")
    create({"secret": ENV_SECRET}, SECRET_KEY=ENV_SECRET)


def test_variables_of_kubernetes_services_are_ignored(create):
    links = {
        "SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "7400", "SERVICE_PORT_GOSSIP": "7400",
        "PORT": "tcp://10.0.0.1:7400", "PORT_7400_TCP": "tcp://10.0.0.1:7400",
        "PORT_7400_TCP_ADDR": "10.0.0.1", "SEEDS_SERVICE_HOST": "10.0.0.2",
    }  # fmt: skip
    create(**links)


# ---------------------------------------------------------------- mistakes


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
def test_invalid_variable_is_named(variable, text, expected, monkeypatch):
    monkeypatch.setenv(f"CRDTPUBSUB_{variable}", text)
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{variable}:? .*{expected}"):
        Node.from_env()


@pytest.mark.parametrize("make", MAKERS)
def test_no_node_is_created_with_a_misspelled_option_or_variable(make, monkeypatch):
    with pytest.raises(TypeError, match="unexpected keyword argument 'clustr'"):
        make(clustr="shop")
    monkeypatch.setenv("CRDTPUBSUB_CLUSTR", "shop")
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_CLUSTR "):
        make()


@pytest.mark.parametrize("name", ["CLUSTER", "SECRET", "SECRET_FILE", "BROKER", "SEEDS"])
def test_empty_variable_is_rejected(name, create):
    for empty in EMPTY:
        with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{name} is empty"):
            create(**{name: empty}, NAME="web")


@pytest.mark.parametrize("placeholder", ["${APP}", "${APP:-shop}", "$(APP)"])
@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("CLUSTER", "{}"),
        ("NAME", "web-{}"),
        ("BROKER", "redis://:{}@localhost"),
        *[
            pytest.param(name, "ipc:///run/{}", marks=needs_unix("ipc://"))
            for name in ("BIND", "ADVERTISE", "SEEDS")
        ],
    ],
)
def test_literal_variable_is_rejected(name, form, placeholder, create, monkeypatch):
    monkeypatch.setenv("APP", "shop")
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{name} .* not expanded") as caught:
        create(**{name: form.format(placeholder)})
    assert "APP" not in str(caught.value)


@pytest.mark.parametrize("name", ["shop-$STAGE", "shop-%STAGE%", "shop-{{ stage }}"])
def test_template_in_a_cluster_name_is_rejected(name, create):
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_CLUSTER: .* not expanded"):
        create(CLUSTER=name)


@pytest.mark.parametrize(
    ("name", "meant"),
    {
        "SEED": "SEEDS", "SEED_NODES": "SEEDS", "PEERS": "SEEDS", "ADVERTISED": "ADVERTISE",
        "NODE_NAME": "NAME", "SECRETFILE": "SECRET_FILE", "SECERT": "SECRET", "KEY": "SECRET",
        "SHARED_SECRET": "SECRET", "PASSWORD": "SECRET", "PORT": "BIND", "CLUSTR": "CLUSTER",
        "CLUSTER_NAME": "CLUSTER", "BROKER_URL": "BROKER", "REDIS_URL": "BROKER",
        "STATEDIR": "STATE_DIR", "RUNTIMEDIR": "RUNTIME_DIR",
    }.items(),
)  # fmt: skip
def test_misspelled_variable_is_rejected_with_the_right_one(name, meant, create):
    with pytest.raises(ConfigError) as caught:
        create(**{name: "1"})
    advice = f"use CRDTPUBSUB_{meant}, or unset it"
    assert str(caught.value) == f"CRDTPUBSUB_{name} is not a setting; {advice}"


@needs_unix("variables in lower case")
@pytest.mark.parametrize("variable", ["CRDTPUBSUB_seeds", "crdtpubsub_seeds"])
def test_variable_in_lower_case_is_rejected(variable, create, monkeypatch):
    monkeypatch.setenv(variable, "1")
    with pytest.raises(ConfigError, match=f"^{variable} is not a setting; use CRDTPUBSUB_SEEDS"):
        create()
