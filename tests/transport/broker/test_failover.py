"""Redis fails over, or stalls, and the nodes lose nothing."""

import asyncio
import signal
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from crdtpubsub import Node
from crdtpubsub.coordination import Election
from tests.support.brokers import Broker, brokered
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, until
from tests.support.redis_setups import (
    SERVICE,
    RedisCluster,
    WithSentinels,
    command,
    eventually,
    replicated,
)
from tests.support.systems import suspends
from tests.transport.broker.helpers import (
    daily,
    exchange,
    redis_tls,
    rejection,
    write_certificate,
)

pytestmark = [pytest.mark.net, pytest.mark.timeout(180)]

NIGHTLY = pytest.mark.nightly


@asynccontextmanager
async def traffic(url, count=3):
    """Yield nodes that publish numbers and elect a leader. Check the numbers at the end."""
    async with brokered(*[url] * count) as nodes, AsyncExitStack() as stack:
        rooms = [await stack.enter_async_context(node.subscribe("room")) for node in nodes]
        votes = [await stack.enter_async_context(Election(node, "cron")) for node in nodes]
        await until(lambda: any(vote.is_leader for vote in votes), timeout=3 * WAIT_S)
        sent, states, is_over = [], set(), False

        async def publish():
            while not is_over:
                await nodes[len(sent) % count].publish("room", len(sent))
                sent.append(len(sent))
                leaders = sum(vote.is_leader for vote in votes)
                states.add((min(node.count("room") for node in nodes), leaders))
                await asyncio.sleep(0.02)

        publisher = asyncio.create_task(publish())
        try:
            # The first states must be those before the fault, at which the leader resigns.
            await until(lambda: len(sent) >= count)
            yield nodes
            await until(lambda: all(node.connected for node in nodes), timeout=6 * WAIT_S)
            await until(lambda: sum(vote.is_leader for vote in votes) == 1, timeout=3 * WAIT_S)
        finally:
            is_over = True
            await publisher
        for room in rooms:
            got = [(await room.get(timeout=3 * WAIT_S)).data for _ in sent]
            assert sorted(got, key=lambda number: number % count) == sorted(
                sent, key=lambda number: number % count
            )
        assert {members for members, _ in states} == {count}
        assert max(leaders for _, leaders in states) == 1


async def until_all_use(server, count=3):
    def subscribers():
        lines = command(server, "CLIENT", "LIST", "TYPE", "pubsub").splitlines()
        return sum(b" sub=3 " in line or b" ssub=3 " in line for line in lines)

    await asyncio.to_thread(eventually, lambda: subscribers() == count)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "fault"),
    [
        pytest.param(WithSentinels, "kill_primary", marks=NIGHTLY),
        pytest.param(RedisCluster, "move_slot", marks=NIGHTLY),
        (RedisCluster, "kill_primary"),
    ],
)
@async_test
async def test_failover_loses_no_message_and_leaves_one_leader(setup, fault):
    """`test_failover_with_tls` has the planned failovers."""
    with setup() as servers:
        async with traffic(servers.primary.url if setup is RedisCluster else servers.url):
            await asyncio.to_thread(getattr(servers, fault))
            await until_all_use(servers.replica)


@pytest.mark.slow
@suspends
@async_test
async def test_script_that_dials_a_paused_primary_follows_the_failover(monkeypatch):
    # The script must still wait for the old primary, however long the failover takes.
    monkeypatch.setattr("crdtpubsub._transport.broker.lag.PATIENCE_MIN_S", 1000.0)
    with WithSentinels() as servers:
        async with brokered(servers.url) as (reader,), reader.subscribe("room") as room:
            await asyncio.to_thread(servers.settle)
            servers.primary.process.send_signal(signal.SIGSTOP)
            try:
                starting = asyncio.ensure_future(
                    Node(broker=servers.url, wait_for_peers=False).start()
                )
                await until_all_use(servers.replica, 1)
            finally:
                servers.primary.process.send_signal(signal.SIGCONT)
            script = await starting
            await script.publish("room", "first")
            await script.drain(timeout=3 * WAIT_S)
            assert (await room.get(timeout=WAIT_S)).data == "first"


@async_test
async def test_nodes_leave_a_demoted_primary_that_keeps_their_connections():
    with replicated() as (primary, replica):
        async with Line(primary.port) as name, traffic(f"redis://127.0.0.1:{name.port}"):
            command(replica, "REPLICAOF", "NO", "ONE")
            name.target_port = replica.port
            command(primary, "REPLICAOF", replica.host, replica.port)
            await until_all_use(replica)


@async_test
async def test_node_on_a_replica_warns_until_that_is_promoted(caplog):
    with replicated() as (_, replica):
        async with Node(broker=replica.url, wait_for_peers=False) as node:
            await until(lambda: "this server is a replica" in caplog.text)
            assert not node.connected
            command(replica, "REPLICAOF", "NO", "ONE")
            await until(lambda: node.connected)


@async_test
async def test_nodes_follow_sentinels_that_are_given_another_primary():
    with WithSentinels() as servers, Broker("redis") as other:
        async with brokered(servers.url, servers.url):
            for each in servers.sentinels:
                command(each, "SENTINEL", "REMOVE", SERVICE)
                command(each, "SENTINEL", "MONITOR", SERVICE, other.host, other.port, 2)
            await until_all_use(other, 2)


@async_test
async def test_sentinels_and_the_primary_have_their_own_passwords():
    with WithSentinels("s3cr-primary", "s3cr-sentinel") as servers:
        url = servers.url.replace("//", "//:s3cr-primary@")
        await exchange(f"{url}?sentinel_password=s3cr-sentinel")
        assert "check the options sentinel_password" in await rejection(url)
        assert "No such master" in await rejection(f"{url}x?sentinel_password=s3cr-sentinel")
        plain = servers.sentinels[0].url.replace("//", "//:s3cr-sentinel@")
        assert "use redis+sentinel://" in await rejection(plain)


PERMISSIONS = "user app on >pw resetchannels &crdtpubsub.* +publish +subscribe +ping"
"""Those of the guide, but without INFO."""


@pytest.mark.slow
@pytest.mark.parametrize("setup", [WithSentinels, pytest.param(RedisCluster, marks=NIGHTLY)])
@async_test
async def test_failover_with_tls(setup, tmp_path):
    pem = write_certificate(tmp_path)
    settings = f"{redis_tls(pem)}\ntls-auth-clients no"
    with setup(settings=settings + "\ntls-cluster yes" * (setup is RedisCluster)) as servers:
        url = servers.url.replace("redis", "rediss", 1)
        assert "certificate verify failed" in await rejection(url)
        async with traffic(f"{url}?ssl_ca_certs={pem}", count=2):
            await asyncio.to_thread(servers.fail_over)
            await until_all_use(servers.replica, 2)


@async_test
async def test_sentinels_need_only_the_permissions_of_the_guide():
    with WithSentinels(settings=PERMISSIONS) as servers:
        words = "on >pw +sentinel|master +sentinel|get-master-addr-by-name".split()  # noqa: SIM905
        for each in servers.sentinels:
            command(each, "ACL", "SETUSER", "finder", *words)
        url = servers.url.replace("//", "//app:pw@")
        await exchange(f"{url}?sentinel_username=finder&sentinel_password=pw")


@pytest.mark.slow
@async_test
async def test_any_server_of_a_cluster_leads_to_the_others_also_without_info():
    with RedisCluster(f"{PERMISSIONS} +spublish +ssubscribe +cluster|slots") as cluster:
        urls = [server.url.replace("//", "//app:pw@") for server in cluster.servers]
        async with brokered(*urls):
            await until_all_use(cluster.primary, len(urls))


async def until_given_up(nodes):
    await until(lambda: not any(node.connected for node in nodes), timeout=6 * WAIT_S)


@pytest.mark.slow
@suspends
@daily("nats")
@async_test
async def test_frozen_broker_hides_no_peer(broker):
    async with traffic(broker.url, count=2) as nodes:
        broker.process.send_signal(signal.SIGSTOP)
        await until_given_up(nodes)
        broker.process.send_signal(signal.SIGCONT)
