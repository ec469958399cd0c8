"""URLs, passwords, certificates and servers: what works, and how the rest fails `start`."""

import asyncio
import logging
import re
import subprocess
import sys

import pytest

from crdtpubsub import ConfigError, Node
from crdtpubsub._transport.broker.urls import read_broker
from tests.support import tools
from tests.support.brokers import KINDS, Broker, linked
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.transport.broker.helpers import (
    LOGINS,
    PASSWORD,
    PASSWORD_IN_URL,
    connects,
    exchange,
    rejection,
    with_tls,
    write_certificate,
)

pytestmark = pytest.mark.net


@pytest.mark.parametrize(
    ("text", "labels", "password"),
    [
        ("redis://cache", "redis://cache:6379", ""),
        ('\ufeff "REDIS://cache:1/"\r\n', "redis://cache:1", ""),
        ("redis://:a%2Fb@[::1]/2?socket_timeout=5", "redis://[::1]:6379/2", "a/b"),
        ("rediss://h?ssl_cert_reqs=CERT_NONE&db=3&password=a@b", "rediss://h:6379/3", "a@b"),
        (f"nats://u:{PASSWORD_IN_URL}@a, nats://b_1:1,", "nats://a:4222 nats://b_1:1", PASSWORD),
        (["nats://a", "nats://b"], "nats://a:4222 nats://b:4222", ""),
        ("redis://h?&db=1&password=&", "redis://h:6379/1", ""),
        ("redis://:pw@:7001/0?", "redis://localhost:7001", "pw"),
        ("rediss://h?SSL_CERT_REQS=none", "rediss://h:6379", ""),
        ("unix://:pw@/run/redis.sock?db=1", "unix:///run/redis.sock", "pw"),
        ("redis+sentinel://:pw@a,b:1/2/main", "redis+sentinel://a:26379,b:1/2/main", "pw"),
        ("redis://:a,b+c://d%3FDB=1@h", "redis://h:6379", "a,b+c://d?DB=1"),
        ("redis://:[a]#/ \t：@b@Cache", "redis://cache:6379", "[a]#/ \t：@b"),
        ("redis://h?password=a#\n@b", "redis://h:6379", "a#\n@b"),
        ("redis+sentinel://[::1],[::2]:1/m", "redis+sentinel://[::1]:26379,[::2]:1/0/m", ""),
        ("unix:///run/a@b/redis.sock", "unix:///run/a@b/redis.sock", ""),
        ("rediss+sentinel://a/main", "rediss+sentinel://a:26379/0/main", ""),
    ],
)
def test_url_is_read_as_people_type_it(text, labels, password):
    urls = read_broker(text)
    assert ([url.label for url in urls], urls[0].password) == (labels.split(), password)
    assert not password or password not in repr(urls)


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        ("", "must begin with redis://"),
        ("u:s3cr@cache:6379", "must begin with redis://"),
        ("amqp://u:s3cr@cache", "got amqp://"),
        ("redis://u:s3cr", "must have the form"),
        ("redis://:s3cr@cache:70000", "port from 1 to 65535"),
        ("redis://:s3cr@cache/main", "number of a Redis database"),
        ("redis://:s3cr@a,redis://b", "one Redis server"),
        ("redis://cache?pasword=s3cr", "unknown option 'pasword'"),
        ("redis://:pa?ss=s3cr@cache", "write \\? as %3F"),
        ("redis://:s3cr@host?word@cache", "write \\? as %3F"),
        ("redis://cache?password=a&s3cr", "& as %26"),
        ("redis://:s3cr?a@cache?password=b", "must have the form"),
        ("redis://cache?s3cr", "name=value for each option"),
        ("redis://u：s3cr", "must have the form"),
        ("redis://[s3cr", "must have the form"),
        ("redis://cache#s3cr", "must have the form"),
        ("redis://cache:0", "port from 1 to 65535"),
        ("redis://:s3cr@cache/0 # the cache", "ends with a comment"),
        ("rediss://h?ssl_cert_reqs=none # for now", "ends with a comment"),
        ("redis+sentinel://a/0/main&sentinel_password=s3cr", "options at the end"),
        ("redis://h?password=a&s3cr=1", "write & as %26"),
        ("rediss://h?ssl_min_version=771;password=s3cr", "unknown value"),
        ("${REDIS_URL}", "not expanded"),
        ("nats://u:s3cr@a:1,u:s3cr@b:2", "repeat nats:// for each server"),
        ("redis+sentinel://:s3cr@a,b/0", "the name of the primary"),
        ("unix://redis.sock", "must have the form unix://"),
        ("rediss://h?ssl_exclude_verify_flags=STRICT", "unknown value"),
        ("redis://h?password_file=/absent", "cannot read password_file"),
        ("redis://cache?ssl_cert_reqs=none", "must begin with rediss://"),
        ("rediss://cache?ssl_ca_certs=/absent.pem", "cannot read ssl_ca_certs='/absent.pem'"),
        ({"url": "redis://:s3cr@cache"}, "got a dict"),
    ],
)
def test_bad_url_is_rejected_without_its_password(text, rule):
    with pytest.raises(ConfigError, match=rf"^broker.*{rule}") as caught:
        Node(broker=text)
    assert "s3cr" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "module"), [("redis", "redis"), ("nats", "nacl")])
def test_missing_extra_is_named(kind, module, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_BROKER", f"{kind}://localhost")
    program = f"import sys; sys.modules[{module!r}] = None; from crdtpubsub import Node; "
    command = [sys.executable, "-c", program + "Node.from_env(secret=16 * 's')"]
    error = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert "ConfigError: CRDTPUBSUB_BROKER names" in error
    assert f"needs the extra `{kind}`" in error


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_password(kind, caplog):
    caplog.set_level(logging.DEBUG)
    with Broker(kind, LOGINS[kind]) as broker:
        url = broker.url.replace("//", f"//default:{PASSWORD_IN_URL}@")
        await exchange(url)
        for wrong in (broker.url, url.replace("w%3Frd", "")):
            error = (await rejection(wrong)).lower()
            assert broker.url in error
            assert "auth" in error or "password" in error
        async with Node(broker=url) as node:
            for _ in range(2):  # each outage is logged, also one with the same cause
                broker.kill()
                await until(lambda: "keeps trying" in caplog.text)
                await asyncio.to_thread(broker.start)
                await until(lambda: re.search(r"WARNING .*: connected to ", caplog.text))
                assert "s3cr" not in f"{caplog.text} {node!r} {node.stats()}"
                caplog.clear()


@pytest.mark.parametrize("kind", KINDS)
@async_test
async def test_server_certificate_is_verified(kind, tmp_path):
    with with_tls(kind, write_certificate(tmp_path, "DNS:localhost")) as broker:
        url, trusted = broker.url, f"?ssl_ca_certs={tmp_path}/both.pem"
        await exchange(url + trusted)
        await connects(url + "?ssl_cert_reqs=none")
        await connects(url + trusted + "&ssl_exclude_verify_flags=VERIFY_X509_STRICT")
        assert re.search("certificate verify failed.*ssl_ca_certs=", await rejection(url))
        assert "mismatch" in await rejection(url.replace("localhost", "127.0.0.1") + trusted)


@pytest.mark.parametrize(
    ("kind", "settings", "cause"),
    [
        ("redis", "user default on nopass +@all resetchannels", "permissions"),
        ("nats", "max_payload: 64KB", "max_payload must be at least 1048576, got 65536"),
        (
            "nats",
            "no_auth_user: a\nauthorization {users: [{user: a, permissions: {subscribe: x}}]}",
            "permissions violation",
        ),
    ],
)
@async_test
async def test_unusable_server_is_named(kind, settings, cause):
    with Broker(kind, settings) as broker:
        assert cause in await rejection(broker.url)


@pytest.mark.nightly
@pytest.mark.outside
@async_test
async def test_valkey(tmp_path):
    tools.install_from_conda_forge(tmp_path / "valkey", "valkey-server")
    with Broker("redis", program=tmp_path / "valkey/bin/valkey-server") as broker:
        await exchange(broker.url.replace("redis", "valkey"))


@async_test
async def test_clusters_stay_apart(broker):
    others = [{"broker": broker.url, "cluster": "other"}]
    others += [{"broker": f"{broker.url}/1"}] if broker.kind == "redis" else []
    async with Node(broker=broker.url) as node:
        for options in others:
            async with Node(**options) as one, Node(**options) as other:
                await linked(one, other)
                assert (len(one.peers()), node.peers()) == (1, ())
