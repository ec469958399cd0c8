"""Redis as teams run it, on loopback: with a replica, with Sentinels, and as a Cluster."""

import time
from contextlib import ExitStack, contextmanager, suppress

import pytest

from tests.support.brokers import Broker
from tests.support.nodes import WAIT_S, wait_until
from tests.support.ports import free_port

redis = pytest.importorskip("redis")

SERVICE = "main"
_POLL_S = 0.05
_RETRY_S = 6.0  # a Cluster gives a manual failover up after 5 s
_QUICK_SYNC = "repl-diskless-sync-delay 0"
_CLUSTER = "cluster-enabled yes\ncluster-node-timeout 2000"


def command(server, *words, **login):
    """Return the unparsed answer of a server."""
    options = {"host": server.host, "port": server.port, "protocol": 2, **login}
    if server.uses_tls:
        connection = redis.SSLConnection(ssl_cert_reqs="none", **options)
    else:
        connection = redis.Connection(**options)
    try:
        connection.send_command(*words)
        return connection.read_response()
    finally:
        connection.disconnect()


def eventually(condition):
    """Wait for a condition that asks servers, which drop their clients during a failover."""

    def holds():
        with suppress(redis.RedisError):
            if condition():
                return True
        time.sleep(_POLL_S)
        return False

    wait_until(holds, timeout=9 * WAIT_S)


def _is_primary(server, **login):
    return command(server, "ROLE", **login)[0] == b"master"


def _is_in_sync(replica, **login):
    return b"master_link_status:up" in command(replica, "INFO", "replication", **login)


@contextmanager
def replicated(password="", settings=""):
    """Yield a primary and its replica."""
    settings = f'{_QUICK_SYNC}\nrequirepass "{password}"\nmasterauth "{password}"\n{settings}'
    with (
        Broker("redis", settings) as primary,
        Broker("redis", f"{settings}\nreplicaof {primary.host} {primary.port}") as replica,
    ):
        eventually(lambda: _is_in_sync(replica, password=password or None))
        yield primary, replica


class _Failovers:
    """`servers` are all processes. The methods wait for the set-up, and so belong in a thread."""

    def __exit__(self, *_):
        self._stack.close()

    def log(self):
        return "\n".join([f"port {each.port}\n{each.log()}" for each in self.servers])

    def fail_over(self):
        retry_at = 0.0

        def is_promoted():
            nonlocal retry_at
            if not (is_done := _is_primary(self.replica)) and time.monotonic() >= retry_at:
                self._begin_failover()
                retry_at = time.monotonic() + _RETRY_S
            return is_done

        eventually(is_promoted)

    def wait_for_promotion(self):
        eventually(lambda: _is_primary(self.replica))

    def settle(self):
        """Wait until another failover is possible, and update `primary` and `replica`."""

        def is_settled():
            if not _is_primary(self.primary):
                self.primary, self.replica = self.replica, self.primary
            return _is_primary(self.primary) and _is_in_sync(self.replica) and self._agrees()

        eventually(is_settled)


class WithSentinels(_Failovers):
    """A primary, a replica and three Sentinels."""

    def __init__(self, password="", sentinel_password="", settings=""):
        self._password, self._sentinel_login = password, {"password": sentinel_password or None}
        self._settings = settings

    def __enter__(self):
        with ExitStack() as stack:
            pair = stack.enter_context(replicated(self._password, self._settings))
            self.primary, self.replica = pair
            settings = [
                f"sentinel monitor {SERVICE} {self.primary.host} {self.primary.port} 2",
                f"sentinel down-after-milliseconds {SERVICE} 2000",
                f"sentinel failover-timeout {SERVICE} 4000",
                f'sentinel auth-pass {SERVICE} "{self._password}"' * bool(self._password),
                f'requirepass "{self._sentinel_login["password"] or ""}"',
                self._settings,
            ]
            self.sentinels = [
                stack.enter_context(Broker("redis", "\n".join(settings))) for _ in range(3)
            ]
            self.servers = [*pair, *self.sentinels]
            hosts = ",".join([f"{each.host}:{each.port}" for each in self.sentinels])
            self.url = f"redis+sentinel://{hosts}/0/{SERVICE}"
            self._stack = stack.pop_all()
        return self

    def _ask(self, watcher, verb):
        return command(watcher, "SENTINEL", verb, SERVICE, **self._sentinel_login)

    def _agrees(self):
        def sees(watcher, flags, server):
            found = self._ask(watcher, "MASTER" if flags == b"master" else "REPLICAS")
            rows = [found] if flags == b"master" else found
            fields = [dict(zip(row[::2], row[1::2], strict=True)) for row in rows]
            # A Sentinel with a stale role would undo the next promotion, and leave no primary.
            seen = [(x[b"flags"], x[b"role-reported"], int(x[b"port"])) for x in fields]
            return seen == [(flags, flags, server.port)]

        roles = (b"master", self.primary), (b"slave", self.replica)
        return all(sees(each, *role) for each in self.sentinels for role in roles)

    def _begin_failover(self):
        self._ask(self.sentinels[0], "FAILOVER")

    def kill_primary(self):
        for each in self.sentinels:
            eventually(lambda x=each: self._ask(x, "REPLICAS") and self._ask(x, "SENTINELS")[1:])
        self.primary.kill()


class RedisCluster(_Failovers):
    """Two primaries that only vote, and the one with the subjects' slot, which has a replica."""

    def __init__(self, settings=""):
        self._settings = f"{_QUICK_SYNC}\n{_CLUSTER}\n{settings}"

    def __enter__(self):
        from crdtpubsub._transport.broker.redis_servers import SLOT_SUFFIX  # noqa: PLC0415  (needs redis)

        with ExitStack() as stack:
            buses = [free_port() for _ in range(4)]
            self.servers = [
                stack.enter_context(Broker("redis", f"{self._settings}\ncluster-port {bus}"))
                for bus in buses
            ]
            self.primary, self.replica, *self.others = self.servers
            self.url = self.others[-1].url
            self._slot = slot = command(self.primary, "CLUSTER", "KEYSLOT", SLOT_SUFFIX)
            shares = (slot, 16383), (0, 0), (1, slot - 1)
            for number, server in enumerate([self.primary, *self.others]):
                command(server, "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
                command(server, "CLUSTER", "ADDSLOTSRANGE", *shares[number])
            for server, bus in zip(self.servers[1:], buses[1:], strict=True):
                command(self.primary, "CLUSTER", "MEET", server.host, server.port, bus)
            primary_id = command(self.primary, "CLUSTER", "MYID")
            eventually(lambda: command(self.replica, "CLUSTER", "REPLICATE", primary_id))
            eventually(lambda: _is_in_sync(self.replica) and all(map(_is_ready, self.servers)))
            self._stack = stack.pop_all()
        return self

    def _agrees(self):
        return all(map(_is_ready, self.servers))

    def _begin_failover(self):
        command(self.replica, "CLUSTER", "FAILOVER")

    def kill_primary(self):
        self.primary.kill()

    def move_slot(self):
        """Give the slot to another shard, which becomes `replica`: the server that takes over."""
        self.replica = target = self.others[0]
        source_id, target_id = (command(x, "CLUSTER", "MYID") for x in (self.primary, target))
        command(target, "CLUSTER", "SETSLOT", self._slot, "IMPORTING", source_id)
        command(self.primary, "CLUSTER", "SETSLOT", self._slot, "MIGRATING", target_id)
        for server in (target, self.primary):
            command(server, "CLUSTER", "SETSLOT", self._slot, "NODE", target_id)


def _is_ready(server):
    nodes = command(server, "CLUSTER", "NODES")
    has_replica = b"slave" in nodes and b"fail" not in nodes
    return has_replica and b"cluster_state:ok" in command(server, "CLUSTER", "INFO")
