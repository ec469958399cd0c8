"""Servers with TLS or signed logins, and samples of the combinations for the daily run."""

import base64
import json
import os
import subprocess
import sys
import time
import traceback
from contextlib import asynccontextmanager, contextmanager

import pytest

from crdtpubsub import ConfigError, Node
from tests.support import tools
from tests.support.brokers import KINDS, Broker, brokered
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, Resources, until
from tests.support.processes.cluster import ROOT

ROUND_TRIP_S = 0.3
"""The longest distance from a broker that the manual promises."""
PASSWORD = "s3cr/et#p@ss,w?rd"
PASSWORD_IN_URL = PASSWORD.replace("?", "%3F")
LOGINS = {
    "redis": f'requirepass "{PASSWORD}"',
    "nats": f'authorization {{user: default, password: "{PASSWORD}"}}',
}


def daily(kind):
    """Run a test with the fixture `broker` of this kind, and with the other only nightly."""
    kinds = [pytest.param(x, marks=() if x == kind else pytest.mark.nightly) for x in KINDS]
    return pytest.mark.parametrize("broker", kinds, indirect=True)


def write_certificate(directory):
    """Return a file with a self-signed certificate for this host, and its key."""
    if reason := tools.missing("openssl"):
        pytest.skip(reason)
    command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=test"
    options = "-addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout -"
    path = directory / "both.pem"
    path.write_bytes(
        subprocess.check_output(f"{command} {options}".split(), stderr=subprocess.PIPE)
    )
    return path


def redis_tls(pem):
    """Return the settings of a Redis that speaks only TLS, also to other servers."""
    files = f"tls-cert-file {pem}\ntls-key-file {pem}\ntls-ca-cert-file {pem}"
    return f"port 0\ntls-port PORT\ntls-replication yes\n{files}"


def with_mutual_tls(kind, directory):
    """Return a server whose `url` has a host name and a client certificate."""
    pem = write_certificate(directory)
    files = f'cert_file: "{pem}", key_file: "{pem}", ca_file: "{pem}"'
    scheme, settings = "tls", f"tls {{{files}, verify: true, timeout: 30}}"
    if kind == "redis":
        scheme, settings = "rediss", redis_tls(pem)
    broker = Broker(kind, settings)
    broker.url = f"{scheme}://localhost:{broker.port}?ssl_ca_certs={pem}&ssl_certfile={pem}"
    return broker


@asynccontextmanager
async def distant_node(broker):
    """Yield a node that has just started, and its line to the broker."""
    async with Line(broker.port, round_trip_s=ROUND_TRIP_S) as line:
        url = broker.url.replace(f":{broker.port}", f":{line.port}")
        async with Node(broker=url) as node:
            yield node, line


def _new_seed(kind, crc16):
    """Return a random seed, as `encode_seed` does, which nkeys 0.2.0 lacks."""
    seed = bytes([18 << 3 | kind >> 5, (kind & 31) << 3]) + os.urandom(32)
    return base64.b32encode(seed + crc16(seed).to_bytes(2, "little")).rstrip(b"=")


def in_operator_mode(credentials):
    """Return a NATS that trusts one account, and write the credentials file of a user."""
    nkeys = pytest.importorskip("nkeys")
    kinds = nkeys.PREFIX_BYTE_OPERATOR, nkeys.PREFIX_BYTE_ACCOUNT, nkeys.PREFIX_BYTE_USER
    seeds = [_new_seed(kind, nkeys.crc16) for kind in kinds]
    operator, account, user = (nkeys.from_seed(bytearray(seed)) for seed in seeds)

    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    def sign(issuer, subject, **claims):
        names = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode()}
        body = {**names, "iat": int(time.time()), "nats": {"version": 2, **claims}}
        parts = {"typ": "JWT", "alg": "ed25519-nkey"}, body
        text = b".".join([encode(json.dumps(part).encode()) for part in parts])
        return (text + b"." + encode(issuer.sign(text))).decode()

    unlimited = dict.fromkeys(("subs", "data", "payload"), -1)
    blocks = {
        "NATS USER JWT": sign(account, user, type="user", **unlimited),
        "USER NKEY SEED": seeds[-1].decode(),
    }
    credentials.write_text(
        "".join([f"-----BEGIN {x}-----\n{y}\n------END {x}------\n\n" for x, y in blocks.items()])
    )
    trusted = sign(operator, account, type="account", limits={**unlimited, "conn": -1})
    settings = f"operator: {sign(operator, operator, type='operator')}\nresolver: MEMORY\n"
    settings += f"resolver_preload: {{{account.public_key.decode()}: {trusted}}}"
    return Broker("nats", settings)


@contextmanager
def program(text):
    command = [sys.executable, "-Walways::ResourceWarning", "-Wignore:Monkey-patching", "-c", text]
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()
            errors = process.communicate(timeout=3 * WAIT_S)[1]  # also waits for the child
            sys.stderr.write(errors)
    assert not [word for word in ("Traceback", "Warning") if word in errors]


async def exchange(url, **options):
    async with brokered(url, url, **options) as (one, other), other.subscribe("room") as messages:
        await one.publish("room", "hello")
        assert (await messages.get(timeout=WAIT_S)).data == "hello"


async def rejection(url):
    resources = Resources()
    with pytest.raises(ConfigError) as caught:
        await Node(broker=url).start()
    await until(resources.nothing_new)
    assert "s3cr" not in "".join(traceback.format_exception(caught.value))
    return str(caught.value)
