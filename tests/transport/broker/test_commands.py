"""The command line over a broker."""

import os
import socket

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._util import system
from tests.cli.helpers import WITHIN_S, records, run, running
from tests.support.brokers import Broker
from tests.transport.broker.helpers import LOGINS, PASSWORD_IN_URL, only

pytestmark = pytest.mark.net

PATIENT = ("--json", "--timeout", "30")
LOOPBACK = "tcp://127.0.0.1:*"


@pytest.fixture
def world():
    return os.environ[system.RUNTIME_VARIABLE]


def diagnose(world, expected, *options, **env):
    """Run `doctor` until it finds exactly these. A busy machine needs a longer timeout."""
    for timeout in ("0.5", "2", "8", "20"):
        done = run(world, "doctor", "--json", "--timeout", timeout, *options, **env)
        if (found := {record["finding"] for record in records(done)}) == expected:
            break
    assert (found, done.stderr) == (expected, "")
    assert done.returncode == bool(expected - {"broker", "met"})
    assert not [word for word in ("s3cr", "seed", "advertise", "bind") if word in done.stdout]
    return done.stdout


@pytest.mark.slow
def test_commands_need_only_the_variable(world):
    with Broker("nats", LOGINS["nats"]) as broker:
        url = broker.url.replace("//", f"//default:{PASSWORD_IN_URL}@")
        with running(world, "sub", "room", "--broker", url) as sub:
            assert "on via://" in sub.word()
            for command, expected in {
                "peers": "via://",
                "pub room hello": '"members": 1',
                "top --count 1 --every 0.1": "cli-sub",
            }.items():
                done = run(world, *command.split(), *PATIENT, CRDTPUBSUB_BROKER=url)
                assert (done.returncode, done.stderr) == (0, ""), command
                assert expected in done.stdout
                assert "s3cr" not in done.stdout
            assert "hello" in sub.line()
            found = diagnose(world, {"broker", "met"}, CRDTPUBSUB_BROKER=url)
            assert f"pid {sub.process.pid}" in found
            diagnose(world, {"broker_rejected"}, CRDTPUBSUB_BROKER=url.replace("s3cr", ""))
            broker.kill()
            assert f"lost {broker.url}" in sub.word()
            diagnose(world, {"broker_unreachable"}, CRDTPUBSUB_BROKER=url)
            broker.start()
            assert f"connected to {broker.url}" in sub.word()


@only("redis")
def test_command_that_is_alone_fails(broker, world):
    diagnose(world, {"broker", "nobody"}, "--broker", broker.url)
    done = run(world, "top", "--count", "1", "--timeout", "0.1", CRDTPUBSUB_BROKER=broker.url)
    assert (done.returncode, done.stdout) == (1, "")


@only("redis")
@pytest.mark.nightly
@pytest.mark.parametrize(("ours", "theirs"), [("a", "b"), ("", "b"), ("a", "")])
def test_doctor_finds_another_secret(broker, world, ours, theirs):
    env = {"CRDTPUBSUB_SECRET": 64 * ours} if ours else {}
    with SyncNode(broker=broker.url, secret=64 * theirs or None):
        diagnose(world, {"broker", "secret"}, "--broker", broker.url, **env)


def test_doctor_finds_a_wildcard_subscriber(world):
    with Broker("redis") as broker, socket.create_connection((broker.host, broker.port)) as other:
        other.sendall(b"PSUBSCRIBE *\r\n")
        other.recv(100)
        diagnose(world, {"broker", "broker_silent"}, "--broker", broker.url)


@pytest.mark.slow
@only("nats")
def test_doctor_finds_a_peer_without_the_broker(broker, world):
    with SyncNode(LOOPBACK, broker=broker.url) as both, SyncNode(seeds=[both.endpoint]) as mesh:
        mesh.met(timeout=WITHIN_S)
        words = diagnose(world, {"broker", "met", "no_path"}, "--broker", broker.url)
        assert f"only direct connections, at {mesh.endpoint}" in words


@pytest.mark.parametrize(
    "command",
    [
        "--broker URL peers", "peers URL", "peers --b=URL", "peers --seed URL", "doctor URL",
        "bench --broker URL", "peers --broker URL:x", "peers --timeout URL",
    ],
)  # fmt: skip
def test_usage_error_hides_the_password(command, world):
    done = run(world, *command.replace("URL", f"redis://:{PASSWORD_IN_URL}@localhost").split())
    assert done.returncode == 2
    assert not [part for part in ("s3cr", "w%3Frd") if part in done.stdout + done.stderr]
