"""Servers with TLS or signed logins, lines to them, and the choice of a kind of server."""

import base64
import json
import os
import subprocess
import sys
import time
import traceback
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest

from crdtpubsub import ConfigError, Node
from tests.runtime.helpers import lend_to_loop
from tests.support import tools
from tests.support.brokers import KINDS, Broker, brokered, linked
from tests.support.internals import runtime_of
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


def only(kind):
    """Run a test with the fixture `broker` of one kind, since the kind does not matter to it."""
    return pytest.mark.parametrize("broker", [kind], indirect=True)


def counted(name, *nodes):
    return sum(node.stats().counters[f"transport_broker_{name}"] for node in nodes)


async def until_logged(caplog, *parts):
    def is_logged():
        return any(all(part in line for part in parts) for line in caplog.messages)

    await until(is_logged, timeout=3 * WAIT_S)


def write_certificate(directory, names="DNS:localhost,IP:127.0.0.1"):
    """Return a file with a self-signed certificate for this host, and its key."""
    if reason := tools.missing("openssl"):
        pytest.skip(reason)
    command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=test"
    options = f"-addext subjectAltName={names} -keyout -"
    path = directory / "both.pem"
    path.write_bytes(
        subprocess.check_output(f"{command} {options}".split(), stderr=subprocess.PIPE)
    )
    return path


def redis_tls(pem):
    """Return the settings of a Redis that speaks only TLS, also to other servers."""
    files = f"tls-cert-file {pem}\ntls-key-file {pem}\ntls-ca-cert-file {pem}"
    return f"port 0\ntls-port PORT\ntls-replication yes\n{files}"


def with_tls(kind, pem, *, verifies_clients=False):
    """Return a server whose `url` has a host name."""
    if kind == "redis":
        scheme = "rediss"
        settings = f"{redis_tls(pem)}\ntls-auth-clients {'yes' if verifies_clients else 'no'}"
    else:
        scheme = "tls"
        files = f'cert_file: "{pem}", key_file: "{pem}", ca_file: "{pem}"'
        settings = f"tls {{{files}, verify: {str(verifies_clients).lower()}, timeout: 30}}"
    broker = Broker(kind, settings)
    broker.url = f"{scheme}://localhost:{broker.port}"
    return broker


def with_mutual_tls(kind, directory):
    """Return a server whose `url` also has its authority and a client certificate."""
    pem = write_certificate(directory)
    broker = with_tls(kind, pem, verifies_clients=True)
    broker.url += f"?ssl_ca_certs={pem}&ssl_certfile={pem}"
    return broker


@asynccontextmanager
async def behind_a_line(broker, *, round_trip_s=0.0, **options):
    """Yield a node that has just started, and its line to the broker."""
    async with Line(broker.port, round_trip_s=round_trip_s) as line:
        url = broker.url.replace(f":{broker.port}", f":{line.port}")
        async with Node(broker=url, **options) as node:
            yield node, line


@asynccontextmanager
async def loop_receiving(url, **options):
    """Yield a publisher, a peer's subscription, and a call that has the peer's loop receive."""
    async with brokered(url) as (here,), brokered(url, **options) as (there,):
        await linked(here, there)
        messages = await there.subscribe("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        lend = partial(lend_to_loop, here, messages, runtime_of(there).loop_receiver)
        await lend()
        yield here, messages, lend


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
    """Send a message from one node to another."""
    async with brokered(url, url, **options) as (one, other), other.subscribe("room") as messages:
        await one.publish("room", "hello")
        assert (await messages.get(timeout=WAIT_S)).data == "hello"


async def connects(url):
    async with Node(broker=url, wait_for_peers=False) as node:
        await until(lambda: node.connected, timeout=3 * WAIT_S)


async def rejection(url):
    """Return the error of a start, which must leak neither a password nor a resource."""
    resources = Resources()
    with pytest.raises(ConfigError) as caught:
        await Node(broker=url).start()
    await until(resources.nothing_new)
    assert "s3cr" not in "".join(traceback.format_exception(caught.value))
    return str(caught.value)
