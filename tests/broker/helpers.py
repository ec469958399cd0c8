"""Servers with TLS, and samples of the combinations for the daily run."""

import subprocess

import pytest

from tests.support import tools
from tests.support.brokers import KINDS, Broker


def daily(kind):
    """Run a test with the fixture `broker` of this kind, and with the other only nightly."""
    kinds = [pytest.param(x, marks=() if x == kind else pytest.mark.nightly) for x in KINDS]
    return pytest.mark.parametrize("broker", kinds, indirect=True)


def write_certificate(directory):
    """Return a file with a self-signed certificate for localhost, and its key."""
    if reason := tools.missing("openssl"):
        pytest.skip(reason)
    command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=test"
    options = "-addext subjectAltName=DNS:localhost -keyout -"
    path = directory / "both.pem"
    path.write_bytes(subprocess.check_output(f"{command} {options}".split()))
    return path


def with_mutual_tls(kind, directory):
    """Return a server whose `url` has a host name and a client certificate."""
    pem = write_certificate(directory)
    files = f'cert_file: "{pem}", key_file: "{pem}", ca_file: "{pem}"'
    scheme, settings = "tls", f"tls {{{files}, verify: true, timeout: 30}}"
    if kind == "redis":
        files = f"tls-cert-file {pem}\ntls-key-file {pem}\ntls-ca-cert-file {pem}"
        scheme, settings = "rediss", f"port 0\ntls-port PORT\n{files}"
    broker = Broker(kind, settings)
    broker.url = f"{scheme}://localhost:{broker.port}?ssl_ca_certs={pem}&ssl_certfile={pem}"
    return broker
