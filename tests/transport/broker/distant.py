"""Each kind of broker with TLS and a password, and distant lines to all of its servers."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final

from tests.support.brokers import Broker
from tests.support.lines import Line
from tests.support.redis_setups import SERVICE, RedisCluster, WithSentinels, command, eventually
from tests.transport.broker.helpers import ROUND_TRIP_S, redis_tls, write_certificate

SETUPS: Final = ("nats", "redis", "sentinel", "cluster")


class Route:
    """The lines to a broker. A node with this `url` uses no other way."""

    def __init__(self, url: str, lines: list[Line]) -> None:
        self.url = url
        self._lines = lines

    async def cut(self) -> None:
        """Break all connections, and refuse new ones until `mend`."""
        await asyncio.gather(*[line.close() for line in self._lines])

    async def mend(self) -> None:
        for line in self._lines:
            await line.listen()


class SecuredBroker:
    """The running servers of one of `SETUPS`."""

    def __init__(self, setup: str, servers: Any, pem: Path) -> None:
        self._setup = setup
        self._servers = servers
        self._pem = pem

    @property
    def near_url(self) -> str:
        """The URL of the primary itself. Start a near node before `route`, which redirects."""
        is_single = isinstance(self._servers, Broker)
        return self._url(self._servers.port if is_single else self._servers.primary.port)

    def _url(self, port: int) -> str:
        scheme = "tls" if self._setup == "nats" else "rediss"
        return f"{scheme}://app:pw@127.0.0.1:{port}?ssl_ca_certs={self._pem}"

    @asynccontextmanager
    async def route(self, round_trip_s: float = ROUND_TRIP_S) -> AsyncIterator[Route]:
        """Put a line before each server. The servers then name those lines to their clients."""
        servers = self._servers
        async with AsyncExitStack() as stack:
            lines = {}
            for server in [servers] if isinstance(servers, Broker) else servers.servers:
                line = Line(server.port, round_trip_s=round_trip_s)
                lines[server] = await stack.enter_async_context(line)
            ports = {server: line.port for server, line in lines.items()}
            if self._setup == "sentinel":
                url = await asyncio.to_thread(self._redirect_sentinels, ports)
            elif self._setup == "cluster":
                url = await asyncio.to_thread(self._redirect_cluster, ports)
            else:
                url = self._url(ports[servers])
            yield Route(url, [*lines.values()])

    def _redirect_sentinels(self, ports: dict[Broker, int]) -> str:
        primary, sentinels = self._servers.primary, self._servers.sentinels
        for server in sentinels:
            command(server, "SENTINEL", "REMOVE", SERVICE)
            command(server, "SENTINEL", "MONITOR", SERVICE, primary.host, ports[primary], 2)
        hosts = ",".join([f"{server.host}:{ports[server]}" for server in sentinels])
        options = f"ssl_ca_certs={self._pem}&sentinel_username=app&sentinel_password=pw"
        return f"rediss+sentinel://app:pw@{hosts}/0/{SERVICE}?{options}"

    def _redirect_cluster(self, ports: dict[Broker, int]) -> str:
        """Return the URL of a server that lacks the subjects' slot: that is the longest login."""

        def named_by(server: Broker) -> set[int]:
            shards = command(server, "CLUSTER", "SLOTS")
            return {port for _first, _last, *nodes in shards for _host, port, *_ in nodes}

        for server, port in ports.items():
            command(server, "CONFIG", "SET", "cluster-announce-tls-port", port)
        eventually(lambda: all(named_by(server) <= {*ports.values()} for server in ports))
        return self._url(ports[self._servers.others[-1]])


@contextmanager
def secured_broker(setup: str, directory: Path) -> Iterator[SecuredBroker]:
    pem = write_certificate(directory)
    redis = f"{redis_tls(pem)}\ntls-auth-clients no\nuser app on >pw ~* &* +@all"
    servers: Any
    if setup == "nats":
        tls = f'tls {{cert_file: "{pem}", key_file: "{pem}"}}'
        servers = Broker("nats", f"{tls}\nauthorization {{user: app, password: pw}}")
    elif setup == "redis":
        servers = Broker("redis", redis)
    elif setup == "sentinel":
        servers = WithSentinels(settings=redis)
    else:
        servers = RedisCluster(f"{redis}\ntls-cluster yes")
    with servers:
        yield SecuredBroker(setup, servers, pem)
