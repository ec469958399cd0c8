"""Resolvers, certificates, permissions and states of the server that a connection must handle."""

import re
import socket
import threading
from pathlib import Path

import pytest

from crdtpubsub import ConfigError, Node, SyncNode
from crdtpubsub.broker import loop, session
from crdtpubsub.broker.tls import tls_context
from crdtpubsub.broker.urls import read_broker
from tests.broker.helpers import daily, with_mutual_tls, write_certificate
from tests.broker.test_settings import PASSWORD, exchange, rejection
from tests.cluster.cluster import ROOT
from tests.support.brokers import KINDS, Broker
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until, wait_until
from tests.support.systems import needs_linux

pytestmark = pytest.mark.net


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_permissions_of_the_manual_suffice(kind):
    page = (ROOT / "docs/deployment/broker.md").read_text("utf-8")
    (settings,) = re.findall(rf"# {kind}[\w-]*\.conf\n(.*?)```", page, re.DOTALL)
    with Broker(kind, settings) as broker:
        await exchange(broker.url.replace("//", "//fleet:PASSWORD@"))


@async_test
async def test_nats_token():
    with Broker("nats", "authorization {token: s3cret}") as broker:
        await exchange(broker.url.replace("//", "//s3cret@"))
        assert "Authorization" in await rejection(broker.url.replace("//", "//s3cr@"))


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_client_certificate(kind, tmp_path):
    with with_mutual_tls(kind, tmp_path) as broker:
        await exchange(broker.url)


@async_test
async def test_tls_never_falls_back_to_plain_text():
    with Broker("nats") as broker:
        assert "secure connection" in await rejection(broker.url.replace("nats", "tls"))


def test_tls_context_is_kept_until_a_file_changes(tmp_path):
    pem = write_certificate(tmp_path)
    (url,) = read_broker(f"tls://localhost?ssl_ca_certs={pem}")
    before = tls_context(url)
    assert tls_context(url) is before
    pem.write_bytes(pem.read_bytes() + b"\n")
    assert tls_context(url) is not before


@pytest.mark.parametrize(
    ("option", "rule"), [("ssl_ca_certs=.", "cannot read"), ("ssl_keyfile=k", "have ssl_certfile")]
)
def test_unusable_tls_file_is_rejected(option, rule):
    with pytest.raises(ConfigError, match=rule):
        Node(broker=f"tls://localhost?{option}")


@pytest.mark.parametrize("argument", ["bind", "seeds", "advertise"])
def test_url_in_another_argument_is_not_shown(argument, monkeypatch):
    url = f"redis://:{PASSWORD}@localhost"
    monkeypatch.setenv(f"CRDTPUBSUB_{argument.upper()}", url)
    for create in (Node.from_env, lambda: Node(**{argument: url})):
        with pytest.raises(ConfigError, match=r"'redis://\.\.\.") as caught:
            create()
        assert "s3cr" not in str(caught.value)


@async_test
async def test_redis_that_cannot_write_to_its_disk_still_works():
    redis = pytest.importorskip("redis")
    with Broker("redis", "save 3600 1") as broker, redis.Redis(broker.host, broker.port) as client:
        Path(client.config_get("dir")["dir"], "dump.rdb").mkdir()  # noqa: ASYNC240
        client.bgsave()
        await until(lambda: client.info()["rdb_last_bgsave_status"] == "err")
        with pytest.raises(redis.ResponseError, match="MISCONF"):
            client.ping()
        await exchange(broker.url)


def addresses(*ports):
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in ports]


@daily("redis")
def test_lookup_that_outlasts_an_attempt_is_used(broker, monkeypatch):
    answers = threading.Semaphore(0)
    monkeypatch.setattr(loop, "LOOKUP_S", 0.01)
    monkeypatch.setattr(session, "SILENT_S", 0.5)
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *_, **__: answers.acquire() and addresses(broker.port)
    )
    try:
        with SyncNode(broker=f"{broker.kind}://localhost:{broker.port}") as node:
            assert not node.connected
            monkeypatch.setattr(session, "SILENT_S", WAIT_S)
            answers.release()  # all later lookups hang
            wait_until(lambda: node.connected, timeout=3 * WAIT_S)
    finally:
        answers.release(100)


@pytest.mark.nightly
@needs_linux("listeners that ignore connections beyond their backlog")
def test_silent_address_of_a_name_is_skipped(broker, monkeypatch):
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
    ):
        both = addresses(full.getsockname()[1], broker.port)
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: both)
        with SyncNode(broker=f"{broker.kind}://localhost:{broker.port}") as node:
            wait_until(lambda: node.connected, timeout=3 * WAIT_S)
