"""Resolvers, certificates, permissions and states of the server that a connection must handle."""

import asyncio
import re
import selectors
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from crdtpubsub import ConfigError, Node, PeerDown
from crdtpubsub._transport.broker import loop, tls
from crdtpubsub._transport.broker.roster import CONFIRM_S, HEARTBEAT_S
from crdtpubsub._transport.broker.tls import tls_context
from crdtpubsub._transport.broker.urls import read_broker
from crdtpubsub._util.system import SHORT_TMP
from tests.support.brokers import KINDS, Broker
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, serving, until
from tests.support.processes.cluster import ROOT
from tests.support.redis_setups import command
from tests.support.systems import needs_unix
from tests.transport.broker.helpers import (
    PASSWORD,
    PASSWORD_IN_URL,
    exchange,
    only,
    rejection,
    with_mutual_tls,
    with_tls,
    write_certificate,
)

pytestmark = pytest.mark.net


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_permissions_of_the_manual_suffice(kind):
    page = (ROOT / "docs/reference/broker.md").read_text("utf-8")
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
async def test_redis_password_is_never_sent_before_the_tls_handshake():
    pytest.importorskip("redis")
    first_bytes = []

    async def record(reader, writer):
        first_bytes.append(await reader.read(2))
        writer.close()

    async with serving(record) as port:
        for url in ("rediss://:pw@127.0.0.1:{}", "rediss+sentinel://:pw@127.0.0.1:{}/0/main"):
            first_bytes.clear()
            async with Node(broker=url.format(port), wait_for_peers=False):
                await until(lambda: first_bytes)
                assert set(first_bytes) == {b"\x16\x03"}  # a TLS handshake record


def test_unreported_error_in_the_loop_is_logged_once_without_its_text(caplog):
    def fail():
        raise LookupError(PASSWORD)

    async def fail_in_task(error):
        raise error

    with selectors.DefaultSelector() as host, closing(loop.GuestLoop(host)) as guest:
        guest.call_soon(fail)
        guest.call_soon(fail)
        guest.create_task(fail_in_task(ConnectionResetError()))  # `BrokerSession` reports these
        guest.create_task(fail_in_task(ZeroDivisionError()))
        guest.run_once(lambda _timeout_s: None)
    errors = [x.getMessage() for x in caplog.records if x.levelname == "ERROR"]
    assert [text.split()[1] for text in errors] == ["LookupError", "ZeroDivisionError"]
    assert __file__ in errors[0]
    assert "s3cr" not in caplog.text


@pytest.mark.parametrize(
    ("kind", "option", "later_s"), [("redis", "ssl_ca_certs", 0.0), ("nats", "ssl_ca_path", 10.0)]
)
@async_test
async def test_node_reconnects_with_a_replaced_authority(
    kind, option, later_s, tmp_path, monkeypatch
):
    """A changed file applies at once, and a changed directory within ten seconds."""
    monkeypatch.setattr(tls, "monotonic", lambda: 0.0)
    pem = write_certificate(tmp_path)
    await asyncio.to_thread(subprocess.check_call, ["openssl", "rehash", tmp_path])
    authorities = tmp_path if option == "ssl_ca_path" else pem
    # No client certificate: a change of that file would reload the authorities too.
    with with_tls(kind, pem) as broker:
        async with Node(broker=f"{broker.url}?{option}={authorities}") as node:
            await until(lambda: node.connected, timeout=3 * WAIT_S)
            broker.kill()
            await until(lambda: not node.connected)
            write_certificate(tmp_path)
            monkeypatch.setattr(tls, "monotonic", lambda: later_s)
            broker.start()
            await until(lambda: node.connected, timeout=3 * WAIT_S)


def test_tls_context_is_kept_until_a_file_changes_or_its_period_ends(tmp_path, monkeypatch):
    def context_at(now):
        monkeypatch.setattr(tls, "monotonic", lambda: now)
        return tls_context(url)

    pem = write_certificate(tmp_path)
    (url,) = read_broker(f"tls://localhost?ssl_ca_certs={pem}")
    before = context_at(0.0)
    assert context_at(0.0) is before
    pem.write_bytes(pem.read_bytes() + b"\n")
    assert context_at(0.0) is not before

    (url,) = read_broker(f"tls://localhost?ssl_ca_path={tmp_path}")
    before = context_at(0.0)
    assert context_at(tls.RELOAD_S - 1) is before
    assert context_at(tls.RELOAD_S) is not before


@pytest.mark.parametrize(
    ("option", "rule"), [("ssl_ca_certs=.", "cannot read"), ("ssl_keyfile=k", "have ssl_certfile")]
)
def test_unusable_tls_file_is_rejected(option, rule):
    with pytest.raises(ConfigError, match=rule):
        Node(broker=f"tls://localhost?{option}")


@pytest.mark.parametrize("argument", ["bind", "seeds", "advertise"])
def test_url_in_another_argument_is_not_shown(argument, monkeypatch):
    url = f"redis://:{PASSWORD_IN_URL}@localhost"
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


@async_test
async def test_redis_that_loads_its_data_still_works():
    with Broker("redis", "enable-debug-command yes\nkey-load-delay 20000") as broker:
        command(broker, "DEBUG", "POPULATE", 5000, "key", 1024)
        command(broker, "CONFIG", "SET", "rdbcompression", "no")
        command(broker, "SAVE")
        broker.kill()
        broker.settings += "\nloading-process-events-interval-bytes 1024"
        broker.start()
        await exchange(broker.url)
        assert b"loading:1" in command(broker, "INFO", "persistence")


@needs_unix("Unix sockets")
@async_test
async def test_unix_socket():
    with TemporaryDirectory(dir=SHORT_TMP) as directory:
        path = Path(directory, "redis.sock")
        with Broker("redis", f"unixsocket {path}"):
            await until(path.exists)
            await exchange(f"unix://{path}?db=1")


class MiscountingLine(Line):
    async def pass_on(self, link, data, *, inward):
        return data if inward else re.sub(rb"(?m)^:1\r$", b":0\r", data)


@pytest.mark.slow
@only("redis")
@async_test
async def test_proxy_that_counts_no_receiver_hides_no_peer(broker, caplog):
    async with MiscountingLine(broker.port) as line:
        url = f"redis://127.0.0.1:{line.port}"
        async with Node(broker=url) as one, Node(broker=url) as other:
            await one.client().join("room")
            await other.wait_for("room", timeout=WAIT_S)
            with suppress(TimeoutError):
                async with other.events() as events, asyncio.timeout(3 * (HEARTBEAT_S + CONFIRM_S)):
                    async for event in events:
                        assert not isinstance(event, PeerDown)
    assert "miscounts the receivers" in caplog.text
