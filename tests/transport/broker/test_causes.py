"""A server's refusal names its cause and the remedy. A passing one is retried."""

import asyncio
import socket
import ssl
from contextlib import suppress

import pytest

from crdtpubsub import Node
from crdtpubsub._transport.broker.causes import explain
from crdtpubsub._transport.broker.urls import read_broker
from tests.support.brokers import KINDS, Broker
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, serving, until
from tests.support.ports import free_port
from tests.support.redis_setups import redis
from tests.transport.broker.helpers import (
    counted,
    exchange,
    rejection,
    until_logged,
    with_mutual_tls,
    write_certificate,
)

pytestmark = pytest.mark.net

PATIENCE_S = 3 * WAIT_S


def starting(url):
    return Node(broker=url, wait_for_peers=False)


@pytest.mark.slow
@pytest.mark.parametrize(("is_cluster", "password"), [(False, ""), (False, "s3cr"), (True, "")])
@async_test
async def test_full_redis_is_retried(is_cluster, password, caplog):
    settings = f'requirepass "{password}"'
    if is_cluster:
        settings += f"\ncluster-enabled yes\ncluster-port {free_port()}"
    with Broker("redis", settings) as broker:
        admin = redis.Redis(broker.host, broker.port, password=password or None, protocol=2)
        with admin:
            if is_cluster:
                admin.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
            admin.config_set("maxclients", 1)
            async with starting(broker.url.replace("//", f"//:{password}@")) as node:
                await until_logged(caplog, "max number of clients", "raise its maxclients")
                admin.config_set("maxclients", 100)
                await until(lambda: node.connected, timeout=PATIENCE_S)


@pytest.mark.parametrize(
    "settings",
    [
        "max_subscriptions: 1",
        "max_subscriptions: 2",
        "accounts {A {users: [{user: u}], limits: {max_subscriptions: 2}}}\nno_auth_user: u",
    ],
)
@async_test
async def test_subscription_limit(settings, caplog):
    with Broker("nats", settings) as broker:
        async with starting(broker.url) as node:
            await until(lambda: counted("failures", node) >= 3, timeout=PATIENCE_S)
            await until_logged(caplog, "maximum subscriptions", "raise the max_subscriptions")
    assert "max_payload" not in caplog.text


@async_test
async def test_plain_url_for_a_tls_port(tmp_path, caplog):
    with with_mutual_tls("redis", tmp_path) as broker:
        async with starting(f"redis://127.0.0.1:{broker.port}"):
            await until_logged(caplog, "if this port uses TLS, begin the URL with rediss://")


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_missing_client_certificate(kind, tmp_path):
    with with_mutual_tls(kind, tmp_path) as broker:
        for _ in range(10):  # the reset races with the alert
            said = await rejection(broker.url.partition("&")[0])
            assert "name a client certificate" in said


@async_test
async def test_nats_that_begins_with_the_handshake(tmp_path):
    """Debian's NATS lacks `handshake_first`. A TLS proxy before a plain server behaves alike."""
    pem = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.transport.abort()

    async def forward(reader, writer):
        await writer.start_tls(context)
        back, there = await asyncio.open_connection(broker.host, broker.port)
        try:
            await asyncio.gather(copy(reader, there), copy(back, writer))
        finally:
            there.transport.abort()

    with Broker("nats") as broker:
        async with serving(forward) as port:
            await exchange(f"tls://127.0.0.1:{port}?ssl_ca_certs={pem}")


@async_test
async def test_nats_password_is_never_sent_before_the_tls_handshake():
    pytest.importorskip("nats")
    received = asyncio.get_running_loop().create_future()

    async def greet(reader, writer):
        writer.write(b'INFO {"auth_required":true}\r\n')
        received.set_result(await reader.read(65_536))

    async with serving(greet) as port:
        assert "no secure connection" in await rejection(f"tls://u:s3cr@127.0.0.1:{port}")
        assert (await received).startswith(b"\x16\x03")
        assert b"s3cr" not in await received


@async_test
async def test_host_name_is_not_taken_for_a_refusal(monkeypatch, caplog):
    pytest.importorskip("nats")

    def fail(*_, **__):
        raise socket.gaierror("unknown name")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    async with starting("nats://authorization.invalid"):
        await until_logged(caplog, "cannot resolve authorization.invalid")


@pytest.mark.parametrize(
    "url",
    [
        "redis://ann:ann-s3cr@a",
        "redis://a?username=ann&password=ann-s3cr",
        "nats://ann:ann-s3cr@a",
        "redis+sentinel://a/0/main?sentinel_username=ann&sentinel_password=ann-s3cr",
    ],
)
def test_quoted_command_is_shown_without_the_login(url):
    error = OSError("unknown command 'AUTH', with args 'ann' 'ann-s3cr'")
    why, _ = explain(error, *read_broker(url), None, is_permanent=False)
    assert why == "unknown command 'AUTH', with args '***' '***'"
