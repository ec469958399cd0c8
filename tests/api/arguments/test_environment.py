"""Reading settings from environment variables, and covering the first port of a range."""

from __future__ import annotations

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
from tests.api.helpers import ENV_SECRET
from tests.support.ports import free_port
from tests.support.systems import needs_unix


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
        "CLUSTER": "prod",
    }
    given, words = read(**{name: around.format(text) for name, text in values.items()})
    assert given == {
        "bind": "tcp://127.0.0.1:*",
        "seeds": ("tcp://web-1:7400",),
        "advertise": "tcp://web-2:7400",
        "name": "web-2",
        "cluster": "prod",
    }
    assert words == []


def test_comment_after_a_cluster_name_is_removed(read: Any) -> None:
    assert read(CLUSTER='"prod" # of the shop') == ({"cluster": "prod"}, [])
    assert read(CLUSTER="a b#1") == ({"cluster": "a b#1"}, [])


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


def test_warning_points_at_the_caller(read, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_CLUSTR", "shop")
    with pytest.warns(UserWarning, match="not a setting") as caught:
        Node.from_env()
    assert [warning.filename for warning in caught] == [__file__]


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
    assert read(BROKER=url) == ({"broker": url}, [])


@pytest.mark.parametrize("name", ["CLUSTER", "NAME", "BIND", "SEEDS", "STATE_DIR", "SECRET_FILE"])
def test_empty_variable_counts_as_unset(name, read):
    assert read(**{name: ""}) == ({}, [])


def test_unknown_variable_is_reported_with_the_right_one(read: Any) -> None:
    for name, meant in {
        "SEED": "SEEDS", "PEERS": "SEEDS", "ADVERTISED": "ADVERTISE", "NODE_NAME": "NAME",
        "SECRETFILE": "SECRET_FILE", "PASSWORD": "SECRET", "PORT": "BIND",
    }.items():  # fmt: skip
        assert read(**{name: "1"}) == (
            {},
            [f"CRDTPUBSUB_{name} is not a setting, and is ignored: use CRDTPUBSUB_{meant}"],
        )
    assert "insecure=True" in read(INSECURE="1")[1][0]
    assert "the settings are CRDTPUBSUB_BIND, CRDTPUBSUB_SEEDS" in read(XYZ="1")[1][0]


@needs_unix("variables in lower case")
def test_variable_in_lower_case_is_reported(read):
    warning = "CRDTPUBSUB_seeds is not a setting, and is ignored: use CRDTPUBSUB_SEEDS"
    assert read(seeds="1") == ({}, [warning])


def test_variables_of_kubernetes_services_are_ignored(read: Any) -> None:
    links = {
        "SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "7400", "SERVICE_PORT_GOSSIP": "7400",
        "PORT": "tcp://10.0.0.1:7400", "PORT_7400_TCP": "tcp://10.0.0.1:7400",
        "PORT_7400_TCP_ADDR": "10.0.0.1", "SEEDS_SERVICE_HOST": "10.0.0.2",
    }  # fmt: skip
    assert read(**links) == ({}, [])


def test_secret_from_a_file(read: Any, tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.write_text(f"# of production\n{ENV_SECRET}\n")
    assert read(SECRET_FILE=f"{path}\n") == ({"secret": (ENV_SECRET,)}, [])
    assert read(SECRET_FILE=str(path), SECRET="") == ({"secret": (ENV_SECRET,)}, [])
    given, (words,) = read(SECRET_FILE=str(path), SECRET="7a" * 32)
    assert given == {"secret": ("7a" * 32,)}
    assert words == "CRDTPUBSUB_SECRET_FILE is ignored, since CRDTPUBSUB_SECRET is set"
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_SECRET_FILE .*nowhere cannot be read"):
        read(SECRET_FILE=str(tmp_path / "nowhere"))
    with pytest.raises(ConfigError, match="to read the file, set CRDTPUBSUB_SECRET_FILE"):
        read(SECRET=str(path))


def test_empty_secret_or_seeds_are_reported(read: Any) -> None:
    assert read(SECRET="") == ({}, ["CRDTPUBSUB_SECRET is empty: this node uses no secret"])
    assert read(SEEDS=" ") == ({}, ["CRDTPUBSUB_SEEDS contains no endpoint"])
    with pytest.raises(ConfigError, match=r"^CRDTPUBSUB_SECRET contains no key"):
        read(SECRET="\n")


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
