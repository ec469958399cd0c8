"""Connections to Redis, and the search for its primary: behind Sentinels, or in a Cluster.

The rule: all nodes must use the same primary, so each follows a failover. Sentinels number the
failovers with an *epoch*, so the answer with the highest epoch is the latest.

A `Server` is a host and a port. The `BrokerUrl` outlives each connection, so it also stores what a
node has learned: the `sentinel_answers`, and the `cluster_servers` to try if the present one dies.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final

from redis.asyncio.connection import Connection, UnixDomainSocketConnection
from redis.crc import key_slot
from redis.exceptions import AuthenticationError, RedisError, ResponseError

from crdtpubsub._transport.broker.causes import NO_SENTINEL
from crdtpubsub._transport.broker.client import BrokerListener, UnusableError
from crdtpubsub._transport.broker.urls import BrokerUrl, SentinelAnswer, Server
from crdtpubsub._util.system import monotonic

SLOT_SUFFIX: Final = ".{crdtpubsub}"
"""Nodes detect an absent peer by the count of a message's receivers, and a server counts only
its own subscribers. So in a Cluster, this hash tag puts all subjects into one slot."""

SENTINEL_PAUSE_S: Final = 1.0
"""The pause between two regular questions to a Sentinel."""
SENTINEL_TIMEOUT_S: Final = 3.0
OTHER_SENTINELS_S: Final = 0.3
"""After the first answer, the wait for Sentinels that may know of a later failover."""
MAJORITY_S: Final = 1.0
"""The further wait while at least half of the Sentinels have not answered."""
ANSWER_KEPT_S: Final = 30.0
"""How long the last answer of an unresponsive Sentinel outvotes answers with a lower epoch. The
time is limited because epochs restart when Sentinels are replaced."""
RECHECK_S: Final = 0.1
"""A message without a receiver triggers a check for a failover, but at most this often."""

_REPLACED: Final = "the Sentinels name another primary"


def connection_to(server: Server, username: str, password: str) -> Any:
    """Return a redis-py connection that is not open yet. If needed, our event loop adds TLS."""
    options: dict[str, Any] = {
        "username": username or None,
        "password": password or None,
        "protocol": 2,
        "socket_timeout": None,
        "socket_connect_timeout": None,
    }
    host, port = server
    if not port:  # then `host` is the path of a Unix socket
        return UnixDomainSocketConnection(path=host, **options)
    return Connection(host=host, port=port, **options)


async def ask(connection: Any, *command: object) -> Any:
    await connection.send_command(*command)
    return await connection.read_response()


def fields_of(reply: list[Any] | bytes) -> dict[bytes, Any]:
    """Return the fields of an answer: a list for HELLO or SENTINEL MASTER, or the lines of INFO.

    INFO has names such as `redis_version` and `server_mode`. Without the prefix, they are HELLO's.
    """
    if isinstance(reply, list):
        return dict(zip(reply[::2], reply[1::2], strict=False))  # name, value, name, value, ...
    fields: dict[bytes, Any] = {}
    for line in reply.splitlines():
        name, _, value = line.partition(b":")
        fields[name.removeprefix(b"redis_").removeprefix(b"server_")] = value
    return fields


async def slot_owner(connection: Any, asked: Server, url: BrokerUrl) -> Server:
    """Return the primary for all subjects, and note the other servers in case this one dies."""
    asked_host, _asked_port = asked
    owner = None
    servers = {url.servers[0]: None}  # an ordered set
    for first_slot, last_slot, *nodes in await ask(connection, "CLUSTER", "SLOTS"):
        # A server that names no host means the one at which it was asked.
        shard = [(host.decode() if host else asked_host, port) for host, port, *_ in nodes]
        servers.update(dict.fromkeys(shard))
        if first_slot <= key_slot(SLOT_SUFFIX.encode()) <= last_slot:
            owner = shard[0]  # the primary comes before its replicas
    if owner is None:
        raise OSError("no server of this Redis Cluster has the slot for the subjects")
    if servers.keys() != {*url.cluster_servers}:  # else keep the order, which each attempt rotates
        url.cluster_servers = [*servers]
    return owner


class Sentinels:
    """Asks all Sentinels of a URL. The answer with the latest failover counts."""

    def __init__(self, url: BrokerUrl) -> None:
        username = url.options.get("sentinel_username", "")
        password = url.options.get("sentinel_password", "")
        self.connections = {x: connection_to(x, username, password) for x in url.servers}
        self._service = url.service  # the name by which the Sentinels know the primary
        self._answers = url.sentinel_answers  # the answers outlive a connection
        self._ask_now_events = {server: asyncio.Event() for server in url.servers}

    def _primary(self) -> Server:
        """Return the primary of the highest epoch, among the answers that are not outdated."""
        since = max([answer.at for answer in self._answers.values()]) - ANSWER_KEPT_S
        recent = [answer for answer in self._answers.values() if answer.at > since]
        return max(recent).primary  # answers compare by their epoch first

    async def find_primary(self) -> Server:
        """Wait for the first valid answer, and then briefly for the other Sentinels."""
        tasks = [asyncio.create_task(self._ask(server)) for server in self.connections]
        errors = []
        for answered in asyncio.as_completed(tasks):
            error = await answered
            if error is None:
                break
            errors.append(error)
        else:
            raise self._cause(errors)
        done, late = await asyncio.wait(tasks, timeout=OTHER_SENTINELS_S)
        if len(late) >= len(done):
            await asyncio.wait(late, timeout=MAJORITY_S, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        return self._primary()

    async def check_primary(self, server: Server) -> None:
        """Raise `OSError` unless `server` is still the primary."""
        if await self.find_primary() != server:
            raise OSError(_REPLACED)

    def follow(self, listener: BrokerListener) -> None:
        """End the connection when the Sentinels name another primary, but not when they fail.

        This starts a task for each Sentinel. `listener` ends the connection when one raises.
        """
        for server in self.connections:
            listener.spawn(self._keep_asking(server, self._primary()))

    def ask_now(self) -> None:
        for event in self._ask_now_events.values():
            event.set()

    async def _keep_asking(self, server: Server, used: Server) -> None:
        while self._primary() == used:
            await asyncio.sleep(RECHECK_S)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._ask_now_events[server].wait(), SENTINEL_PAUSE_S)
            self._ask_now_events[server].clear()
            await self._ask(server)
        raise OSError(_REPLACED)

    async def _ask(self, server: Server) -> Exception | None:
        """Ask one Sentinel, and store its answer. Return the error if it gives none."""
        connection = self.connections[server]
        try:
            async with asyncio.timeout(SENTINEL_TIMEOUT_S):
                # The first answer gives the epoch. It has an address too, but during a failover
                # that is still the old one. Only the second answer has the new address.
                state = fields_of(await ask(connection, "SENTINEL", "MASTER", self._service))
                found = await ask(connection, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._service)
        except (RedisError, OSError) as error:
            return error
        if not found:  # the Sentinel has dropped that primary between the two questions
            return OSError("it has just been removed")
        host, port, *_ = found
        primary = host.decode(), int(port)
        self._answers[server] = SentinelAnswer(int(state[b"config-epoch"]), primary, monotonic())
        return None

    def _cause(self, errors: list[Exception]) -> Exception:
        """Join the errors of all Sentinels. If all have refused, retrying cannot help."""
        text = "; ".join(sorted({str(error).rstrip(".") or "no answer" for error in errors}))
        text = f"{NO_SENTINEL} {self._service!r}: {text}"
        if any(isinstance(error, AuthenticationError) for error in errors):
            text += "; check the options sentinel_password and sentinel_username"
        is_refused = all(isinstance(x, AuthenticationError | ResponseError) for x in errors)
        cause = UnusableError(text) if is_refused else OSError(text)
        # The code that explains the error searches its causes, to find a rejected certificate.
        cause.__cause__ = next(iter(errors), None)
        return cause
