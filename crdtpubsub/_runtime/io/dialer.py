"""Opens and closes connections for the engine, and resolves the host names that peers advertise."""

from collections.abc import Callable, Iterable
from functools import partial

import msgspec

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub._transport.discovery.names import Names
from crdtpubsub._transport.refusal import address_of
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ConfigError

NEXT_ADDRESS_S = 0.5
HANDSHAKE_S = 1.6
"""The wait before the next address is tried: for TCP's round trip, and once that is done for the
rest of the handshake. Unlike in RFC 8305, the next dial ends the last, so distance must fit in."""


class _NamedEndpoint(msgspec.Struct):
    """The dialling state of an endpoint with a host name. `Dialer` explains the cycles."""

    host: str
    port: str
    dial_pending: bool = True  # dial or redial when the lookup finishes
    attempts: int = 0  # all dials so far; selects the next address
    fallbacks_left: int = 0  # addresses still to try in this cycle
    dialled_at: float = 0.0
    next_address_at: float = 0.0
    failure_reported: bool = False


class Dialer:
    """Dials peers on the I/O thread. Neither that thread nor ZeroMQ ever waits for DNS.

    The endpoint of a peer keeps its host name; only this class and the transport see IP addresses.
    Every dial and redial resolves the name again and uses its next address. While lookups fail, the
    last known addresses stay in use.

    If a name has several addresses, a dial begins a *cycle* through them. The next address is tried
    when one refuses, cannot be dialled, or gives no answer for `NEXT_ADDRESS_S`. With the addresses
    A and B, a cycle dials A, B, and then A again. The transport keeps trying that last address, and
    only a failure there reaches the engine. The engine decides when to redial, which begins the
    next cycle.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._free_pipes: Callable[[], bool] = lambda: False
        self._named: dict[str, _NamedEndpoint] = {}  # the endpoints with a host name
        self._connecting: dict[str, _NamedEndpoint] = {}  # those of them that are within a cycle
        self._dialled: set[str] = set()  # the transport has these, and can redial them
        on_resolved = partial(core.wakeups.call_soon, "names", self.poll, wake=True)
        self._names = Names((), core.config.discovery_interval_s, on_resolved, on_demand=True)

    def take_descriptors_from(self, free_pipes: Callable[[], bool]) -> None:
        self._free_pipes = free_pipes

    def perform(self, effect: ef.Connect | ef.Redial | ef.Disconnect) -> None:
        endpoint = effect.endpoint
        match effect:
            case ef.Disconnect():
                self._forget(endpoint)
                self._core.transport.disconnect(endpoint)
            case _ if self._core.engine.cluster.is_brokered(endpoint) or address_of(endpoint):
                # A connect or a redial with no host name to resolve: the frames pass through the
                # broker, or the endpoint has an IP address or a path.
                self._connect(endpoint, None)
            case ef.Connect():
                if endpoint not in self._named:
                    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
                    self._named[endpoint] = _NamedEndpoint(host.strip("[]"), port)
                    self._resolve(self._named[endpoint])
            case ef.Redial():
                if (named := self._named.get(endpoint)) is not None:
                    self._redial(endpoint, named)

    def poll(self) -> None:
        """Dial the endpoints whose names were resolved, and start the lookups that are due.

        An error for one such endpoint is raised only after the others have been dialled.
        """
        if not self._named and not self._names.has_answers:
            return
        now = monotonic()
        for endpoint, named in list(self._connecting.items()):
            if now >= named.next_address_at:
                self.try_next_address(endpoint)
        hung_before = self._names.hung
        answered_hosts = set(self._names.poll(now))
        if self._names.hung > hung_before:
            self._core.counters["lookups_hung"] += self._names.hung - hung_before
        if not answered_hosts:
            return
        failed: Exception | None = None
        for endpoint, named in list(self._named.items()):
            if named.host in answered_hosts:
                self._report_unresolved(endpoint, named)
                try:
                    if named.dial_pending:
                        self._dial(endpoint, named)
                except Exception as error:  # noqa: BLE001
                    failed = error
        if failed is not None:
            raise failed

    def check_hosts(self) -> None:
        with self._core.lock:
            endpoints = self._core.engine.cluster.endpoints_to_test()
        self._core.transport.check_hosts(endpoints)

    def on_accepted(self, endpoints: Iterable[str]) -> None:
        for named in filter(None, map(self._connecting.get, endpoints)):
            named.next_address_at = named.dialled_at + HANDSHAKE_S

    def on_connected(self, endpoint: str) -> None:
        self._connecting.pop(endpoint, None)

    def try_next_address(self, endpoint: str) -> bool:
        """Return False if `endpoint` has no address left to try."""
        named = self._connecting.get(endpoint)
        if named is None:
            return False
        named.fallbacks_left -= 1
        if not named.fallbacks_left:  # this dial, of the first address again, ends the cycle
            del self._connecting[endpoint]
        self._dial_next(endpoint, named)
        return True

    def _resolve(self, named: _NamedEndpoint) -> None:
        named.dial_pending = True
        self._names.ask(named.host)
        self.poll()

    def _redial(self, endpoint: str, named: _NamedEndpoint) -> None:
        # Usually the dial waits for the new lookup. But after a failure, a backoff delays that
        # lookup, so also dial the last known addresses at once.
        if named.host in self._names.failed:
            self._dial(endpoint, named)
        self._resolve(named)

    def _dial(self, endpoint: str, named: _NamedEndpoint) -> None:
        addresses = self._names.addresses.get(named.host)
        if not addresses:
            return
        named.dial_pending = False
        named.fallbacks_left = len(addresses)
        if named.fallbacks_left > 1:
            self._connecting[endpoint] = named
        self._dial_next(endpoint, named)

    def _dial_next(self, endpoint: str, named: _NamedEndpoint) -> None:
        addresses = self._names.addresses[named.host]
        address = f"tcp://{addresses[named.attempts % len(addresses)]}:{named.port}"
        named.attempts += 1
        named.dialled_at = monotonic()
        named.next_address_at = named.dialled_at + NEXT_ADDRESS_S
        self._connect(endpoint, address)

    def _connect(self, endpoint: str, address: str | None) -> None:
        transport = self._core.transport
        is_seed = endpoint in self._core.engine.cluster.discovery.seeds.configured
        try:
            if endpoint in self._dialled:
                transport.redial(endpoint, address, is_seed=is_seed)
            else:
                transport.connect(endpoint, address, is_seed=is_seed)
                self._dialled.add(endpoint)
        except ConfigError as error:  # no file descriptor is free, or the address is not valid
            self._dialled.discard(endpoint)
            if self._free_pipes():
                self._connect(endpoint, address)
                return
            core = self._core
            # The engine may free descriptors by dropping the link to a peer that is down, or it
            # may give up a dial that it does not need. Then there is nothing to report.
            if core.run_locked(lambda: core.engine.free_files_for(endpoint, monotonic())):
                return
            with core.lock:
                core.report_limit("dials_refused", endpoint)
            if core.reporter.throttle.allows("dials_refused"):
                log.warning(
                    "%s: cannot connect to %.120s: %s",
                    core.status.name,
                    endpoint,
                    error,
                    extra=log_fields("connect_failed", core.status.name),
                )

    def _report_unresolved(self, endpoint: str, named: _NamedEndpoint) -> None:
        reason = self._names.failed.get(named.host)
        if reason is not None and not named.failure_reported:
            about = f"{endpoint}, which a peer advertises, cannot be resolved: {reason}"
            self._core.report("unresolved", endpoint, text=about)
        named.failure_reported = reason is not None

    def _forget(self, endpoint: str) -> None:
        self._dialled.discard(endpoint)
        self._connecting.pop(endpoint, None)
        named = self._named.pop(endpoint, None)
        if named is not None and all(other.host != named.host for other in self._named.values()):
            self._names.forget(named.host)
