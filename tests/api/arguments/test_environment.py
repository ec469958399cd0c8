"""Reading settings from environment variables, and covering the first port of a range."""

import contextlib
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from crdtpubsub import ConfigError, Node
from crdtpubsub._api.environment import make_from_environment, read_environment
from crdtpubsub._runtime.io.addresses import cover_first_port
from crdtpubsub._transport.zmq import ZmqTransport
from tests.contract.helpers import ENV_SECRET
from tests.support.ports import free_port
from tests.support.systems import needs_unix


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, Any]]:
    """The arguments that variables give."""
    for name in os.environ:
        if name.startswith("CRDTPUBSUB_"):
            monkeypatch.delenv(name)

    def read(**variables: str) -> dict[str, Any]:
        for name, text in variables.items():
            monkeypatch.setenv(f"CRDTPUBSUB_{name}", text)
        try:
            return make_from_environment(dict, {})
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
        "CLUSTER": "prod",
    }
    given = read(**{name: around.format(text) for name, text in values.items()})
    assert given == {
        "bind": "tcp://127.0.0.1:*",
        "seeds": ("tcp://web-1:7400",),
        "advertise": "tcp://web-2:7400",
        "name": "web-2",
        "cluster": "prod",
    }


def test_comment_after_a_cluster_name_is_removed(read: Any) -> None:
    assert read(CLUSTER='"prod" # of the shop') == {"cluster": "prod"}
    assert read(CLUSTER="a b#1") == {"cluster": "a b#1"}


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
def test_literal_variable_is_rejected(name, form, placeholder, read, monkeypatch):
    monkeypatch.setenv("APP", "shop")
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{name} .* not expanded") as caught:
        read(**{name: form.format(placeholder)})
    assert "APP" not in str(caught.value)


def test_overridden_variable_is_not_read(read, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_CLUSTER", "${APP}")
    assert make_from_environment(dict, {"cluster": "shop"}) == {"cluster": "shop"}


@pytest.mark.parametrize(
    "name", ["BIND", "ADVERTISE", "SEEDS", "BROKER", "STATE_DIR", "SECRET_FILE"]
)
def test_literal_variable_that_cannot_work_is_only_an_error(name, read, monkeypatch, recwarn):
    monkeypatch.setenv(f"CRDTPUBSUB_{name}", "${NOT_SET}")
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{name}"):
        Node.from_env()
    assert not recwarn


def test_dollar_sign_in_a_password_is_not_reported(read):
    url = "redis://:pa$SWORD%ABC%2F@localhost"
    assert read(BROKER=url) == {"broker": url}


@pytest.mark.parametrize("name", ["shop-$STAGE", "shop-%STAGE%", "shop-{{ stage }}"])
def test_template_in_a_cluster_name_is_rejected(name, read):
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_CLUSTER: .* not expanded"):
        read(CLUSTER=name)


EMPTY: Final = ("", " ", '""', "\r\n")


@pytest.mark.parametrize("empty", EMPTY)
@pytest.mark.parametrize("name", ["NAME", "BIND", "ADVERTISE", "STATE_DIR"])
def test_empty_variable_counts_as_unset(name, empty, read):
    assert read(**{name: empty}) == {}


@pytest.mark.parametrize("empty", EMPTY)
@pytest.mark.parametrize("name", ["CLUSTER", "SECRET", "SECRET_FILE", "BROKER", "SEEDS"])
def test_empty_variable_is_rejected(name, empty, read):
    with pytest.raises(ConfigError, match=f"^CRDTPUBSUB_{name} is empty"):
        read(**{name: empty}, NAME="web")


def test_empty_variable_is_accepted_if_another_replaces_it(read, monkeypatch):
    assert read(SECRET_FILE="", SECRET=ENV_SECRET) == {"secret": (ENV_SECRET,)}
    assert read(SEEDS="", BROKER="redis://localhost") == {"broker": "redis://localhost"}
    assert read(BROKER="", SEEDS="tcp://a:1") == {"seeds": ("tcp://a:1",)}
    assert read(BROKER="", SEEDS="", BIND="tcp://127.0.0.1:1") == {"bind": "tcp://127.0.0.1:1"}
    monkeypatch.setenv("CRDTPUBSUB_BROKER", "")
    assert make_from_environment(dict, {"seeds": ["tcp://a:1"]}) == {"seeds": ["tcp://a:1"]}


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
def test_misspelled_variable_is_rejected_with_the_right_one(name, meant, read):
    with pytest.raises(ConfigError) as caught:
        read(**{name: "1"})
    advice = f"use CRDTPUBSUB_{meant}, or unset it"
    assert str(caught.value) == f"CRDTPUBSUB_{name} is not a setting; {advice}"


@needs_unix("variables in lower case")
@pytest.mark.parametrize("variable", ["CRDTPUBSUB_seeds", "crdtpubsub_seeds"])
def test_variable_in_lower_case_is_rejected(variable, read, monkeypatch):
    monkeypatch.setenv(variable, "1")
    with pytest.raises(ConfigError, match=f"^{variable} is not a setting; use CRDTPUBSUB_SEEDS"):
        read()


@pytest.mark.parametrize("name", ["XYZ", "VERSION", "USER", "WORKERS", "IMAGE_NAME", "LOG_LEVEL"])
def test_other_variable_is_ignored(name, read):
    assert read(**{name: "1"}) == {}


def test_program_can_have_related_variables_of_its_own(read, monkeypatch):
    assert read(BROKER_PASSWORD="x", BROKER="redis://localhost") == {"broker": "redis://localhost"}
    monkeypatch.setenv("CRDTPUBSUB_SECRET_KEY", ENV_SECRET)
    assert make_from_environment(dict, {"secret": ENV_SECRET}) == {"secret": ENV_SECRET}


def test_variables_of_kubernetes_services_are_ignored(read: Any) -> None:
    links = {
        "SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "7400", "SERVICE_PORT_GOSSIP": "7400",
        "PORT": "tcp://10.0.0.1:7400", "PORT_7400_TCP": "tcp://10.0.0.1:7400",
        "PORT_7400_TCP_ADDR": "10.0.0.1", "SEEDS_SERVICE_HOST": "10.0.0.2",
    }  # fmt: skip
    assert read(**links) == {}


def test_secret_from_a_file(read: Any, tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.write_text(f"# of production\n{ENV_SECRET}\n")
    assert read(SECRET_FILE=f"{path}\n") == {"secret": (ENV_SECRET,)}
    assert read(SECRET_FILE=str(path), SECRET="") == {"secret": (ENV_SECRET,)}
    with pytest.raises(ConfigError, match="are both set"):
        read(SECRET_FILE=str(path), SECRET="7a" * 32)
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_SECRET_FILE .*nowhere cannot be read"):
        read(SECRET_FILE=str(tmp_path / "nowhere"))
    with pytest.raises(ConfigError, match="to read the file, set CRDTPUBSUB_SECRET_FILE"):
        read(SECRET=str(path))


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
    given = read_environment({"CRDTPUBSUB_SEEDS": text})
    assert given == {"seeds": ("tcp://a:1", "tcp://b:2")}
