"""A node with seeds leads only once it has reached a node, or itself through a seed."""

import socket
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import Config, Node
from crdtpubsub._transport.discovery import names
from crdtpubsub.coordination import Election, election_thread
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net

SECRET = "5e" * 32
LEADS_WITHIN_S = 1.0
"""A lone candidate that waits for no seed leads sooner, with the waits of `short_waits`."""


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(election_thread, "REDIAL_S", 0.1)
    monkeypatch.setattr(election_thread, "SEED_WARNING_S", 0.1)


@pytest.fixture
def addresses(monkeypatch):
    """The addresses of every name. Without any, a lookup fails."""
    known = []

    def resolve(host):
        if not known:
            raise OSError(f"{host} is not known")
        return tuple(known)

    monkeypatch.setattr(names, "resolve", resolve)
    return known


async def candidate(stack, node):
    await stack.enter_async_context(node)
    return await stack.enter_async_context(Election(node, "cron"))


def seed_warnings(caplog):
    return [text for text in caplog.messages if "until a seed answers" in text]


async def assert_none_leads(*elections):
    with pytest.raises(TimeoutError):
        await elections[0].won(timeout=LEADS_WITHIN_S)
    assert not any(election.is_leader for election in elections)


@pytest.mark.slow
@pytest.mark.parametrize("shares_ports", [False, True])
@async_test
async def test_candidates_wait_for_their_seed_and_then_one_leads(shares_ports, caplog):
    """With a shared range of ports, the two find each other, but no other host."""
    port = free_port(4)
    seed = f"tcp://127.0.0.1:{port}"
    bind = f"tcp://127.0.0.2:{port}-{port + 3}" if shares_ports else None
    if shares_ports:
        needs_second_loopback()
    async with AsyncExitStack() as stack:
        nodes = [Node(bind, seeds=[seed], secret=SECRET, wait_for_peers=False) for _ in range(2)]
        elections = [await candidate(stack, node) for node in nodes]
        await until(lambda: len(seed_warnings(caplog)) == 2)
        assert all(seed in text for text in seed_warnings(caplog))
        await until(lambda: all(bool(node.peers()) == shares_ports for node in nodes))
        await assert_none_leads(*elections)
        await stack.enter_async_context(Node(seed, secret=SECRET))
        await until(lambda: all(election.leader for election in elections))
        assert sum(election.is_leader for election in elections) == 1
    assert len(seed_warnings(caplog)) == 2


def needs_second_loopback():
    with socket.socket() as trial:
        try:
            trial.bind(("127.0.0.2", 0))
        except OSError:
            pytest.skip("needs the address 127.0.0.2")


@async_test
async def test_node_whose_seed_has_ended_leads(caplog):
    async with AsyncExitStack() as stack:
        async with Node("tcp://127.0.0.1:*", secret=SECRET) as seed:
            node = await stack.enter_async_context(Node(seeds=[seed.endpoint], secret=SECRET))
            await node.met(1, timeout=WAIT_S)
        election = await stack.enter_async_context(Election(node, "cron"))
        await election.won(timeout=WAIT_S)
    assert seed_warnings(caplog) == []


@pytest.mark.slow
@pytest.mark.parametrize("resolves_late", [False, True])
@async_test
async def test_single_replica_leads_once_its_dns_name_leads_to_itself(
    resolves_late, addresses, caplog
):
    port = free_port()
    seed = f"dns://fleet:{port}"
    if not resolves_late:
        addresses.append("127.0.0.1")
    config = Config(discovery_interval_s=0.1)
    async with AsyncExitStack() as stack:
        node = Node(
            f"tcp://127.0.0.1:{port}",
            seeds=[seed],
            secret=SECRET,
            config=config,
            wait_for_peers=False,
        )
        election = await candidate(stack, node)
        if resolves_late:
            await until(lambda: any(seed in text for text in seed_warnings(caplog)))
            await assert_none_leads(election)
            addresses.append("127.0.0.1")
        await election.won(timeout=WAIT_S)
