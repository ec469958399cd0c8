"""The listening endpoint and the seeds of this node. Both may change while the node runs.

A node listens in one of three ways:

    with `bind`          at that endpoint, or at the first free port of its range
    without `bind`       in the *rendezvous directory*, where the nodes of a host find each other
    with only a broker   nowhere; its endpoint is `VIA` followed by its node id

The *bound* endpoint is where the socket listens. The *advertised* one is what peers dial.

`open` binds the socket. Afterwards the I/O thread calls `refresh` at each *tick*, which is a run of
its timers. Two objects hold the state:

    seeds (`Seeds`)        the endpoints to dial. `seeds.local` is this node's entry in the
                           rendezvous directory, and `seeds.names` resolves host names in the
                           background. Either is None if the node does not need it.
    _own (`OwnAddress`)    the advertised endpoint. With a wildcard `bind`, its address comes from
                           the route to a seed, and is `provisional` until a seed has a route.

A running node leaves its work on files to the `Scanner`.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from crdtpubsub._protocol.engine.events import EndpointChanged, SeedsChanged
from crdtpubsub._protocol.engine.membership.peers import is_same_host
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.io.own_address import OwnAddress
from crdtpubsub._runtime.io.pipes import NodePipes
from crdtpubsub._runtime.io.port_range import PORT_MAX, cover_first_port, siblings
from crdtpubsub._runtime.io.scanner import Scanner
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub._transport import CurveSecurity
from crdtpubsub._transport.base import Transport
from crdtpubsub._transport.discovery.applications import UnnamedApplication, needs_name
from crdtpubsub._transport.discovery.local import runtime_dir
from crdtpubsub._transport.discovery.names import resolve
from crdtpubsub._transport.discovery.seeds import Neighbours, Seeds, rendezvous
from crdtpubsub._transport.endpoints import (
    PortError,
    each_port,
    is_loopback_or_path,
    is_on_this_machine,
    only_this_host,
    port_range,
    read_endpoint,
    with_port_of,
)
from crdtpubsub._transport.ipc import is_socket_file, path_of
from crdtpubsub._transport.options import is_interface, is_port_taken
from crdtpubsub._transport.refusal import address_of
from crdtpubsub._transport.user_key import UserKey
from crdtpubsub._transport.zmq import ZmqTransport
from crdtpubsub._util.concurrency.native import sleep, thread
from crdtpubsub._util.spelling import spelled
from crdtpubsub._util.system import HAS_IPC, HAS_PIPES, monotonic
from crdtpubsub.config import Config
from crdtpubsub.errors import BindError, ClosedError, ConfigError
from crdtpubsub.names import VIA, is_name

BIND_ATTEMPTS = 5
"""Attempts to bind in the rendezvous directory, which another process may be deleting."""

SOCKET_CHECK_S = 0.2
"""The shortest interval between two checks that the socket file exists. Ticks run the checks."""

CLOSE_POLL_S = 0.05
"""The interval at which the wait for the resolver checks whether the node is closing."""

LOOKUP_WAIT_S = 1.0
LOOKUP_POLL_S = 0.002
"""How long a starting node waits for the names of its seeds, if its address depends on them."""

SUGGESTED_PORTS = 32
"""The length of the port range that the error for a taken port suggests."""


class _Scan(NamedTuple):
    neighbours: Neighbours
    has_restored: bool
    error: BindError | ConfigError | None  # why this node's files could not be restored


class Addresses:
    """Binds the node at startup, then keeps its endpoint and seeds current, in the I/O thread."""

    def __init__(
        self,
        bind: str | None,
        advertise: str | None,
        seeds: tuple[str, ...],
        cluster: str,
        config: Config,
        *,
        listens: bool = True,
        is_unnamed: bool = False,
    ) -> None:
        self.listens = listens
        self._bind = _absolute(bind) if bind else bind
        self._bound = ""
        self.pipes: NodePipes | None = None
        self._scanner: Scanner[_Scan] | None = None  # None if this node has no files
        self.warning = ""  # why other hosts cannot dial this node
        self._own: OwnAddress  # set by `open`
        self._advertise = _absolute(advertise) if advertise else advertise
        # How the user has spelled these settings, for errors and warnings.
        self._bind_name = spelled("bind")
        self._advertise_name = spelled("advertise")
        self._cluster = cluster
        self._unnamed = UnnamedApplication() if is_unnamed else None
        self._environment = ""  # for this node's entry in the rendezvous directory
        self._application: UnnamedApplication | None = None  # set if that entry may need one
        self.is_guest = False  # see `applications.py`
        self.rotates_keys = False  # the node has several secrets
        self._key_file: Path | None = None  # of the user key, if the start has needed it
        self._interval_s = config.discovery_interval_s
        self._seeds = [_absolute(seed) for seed in seeds]
        self.seeds = Seeds(self._seeds)
        self._next_poll_at = 0.0  # for the work that `refresh` does once per discovery interval
        self._next_check_at = 0.0  # for `_check_for_missing_sockets`
        self._hung_lookups = 0  # the DNS lookups that were already added to `lookups_hung`
        self._reported_unresolved: set[str] = set()
        self._has_reached_cluster = not seeds  # guarded by the node's lock

    @property
    def is_fixed(self) -> bool:
        """Whether a restarted process gets the same address, so that it can serve as a seed."""
        return self._bind is not None and not self._bind.endswith((":*", ":0"))

    @property
    def uses_local_discovery(self) -> bool:
        return self.listens and self._bind is None

    def belong_to_no_application(self) -> None:
        """Let a command join any unnamed cluster, and block no node. Call it before the start."""
        self._unnamed = None

    def check_name_for_broker(self) -> None:
        if self._unnamed is not None:
            raise needs_name("all other unnamed applications on its broker")

    def check_for_other_application(self) -> None:
        """Raise `ConfigError` if the first scan has found a node of another unnamed application."""
        if found := self.seeds.neighbours.other_applications:
            raise self._beside_other_application(*found[0])

    def _beside_other_application(self, endpoint: str, environment: str) -> ConfigError:
        assert self.seeds.local is not None
        node = self.seeds.local.describe(endpoint)
        return needs_name(f"the node at {node}, of the Python environment {environment}")

    def start_as_guest(self) -> None:
        """Record no application until `end_guest_status`. Call it before the start."""
        self.is_guest = True

    def end_guest_status(self) -> None:
        """Record the application of a running guest. Any thread may call this, one at a time.

        Raises:
            ConfigError: another application is running. The node stays a guest.
        """
        if self._application is not None:
            self._search_for_other_application()  # a vain entry could fail the starts of that one
            self._announce(self._application.environment)
            try:
                self._search_for_other_application()
            except ConfigError:
                self._announce("")
                raise
            self.seeds.application = self._application
        self.is_guest = False

    def _search_for_other_application(self) -> None:
        directory = rendezvous(self._cluster)  # `seeds.local` is for the thread of the scans
        found = UnnamedApplication().find_others(directory.others(), directory.environment_of)
        if found:
            raise self._beside_other_application(*min(found.items()))

    def _announce(self, environment: str) -> None:
        assert self.seeds.local is not None
        self._environment = environment
        self.seeds.local.announce(self._bound, environment)

    def create_transport(self, secret: CurveSecurity | None, *, insecure: bool) -> ZmqTransport:
        """Return the transport of the direct connections, with the secret or else the user key.

        Raises:
            ConfigError: the node needs the user key, which cannot be read or created.
        """
        if secret is not None:
            self.rotates_keys = secret.keys > 1
            return ZmqTransport(security=secret)
        has_file = HAS_IPC if self._bind is None else is_socket_file(self._bind)
        is_found_by_port = self._bind is None and not has_file  # local discovery of Windows
        if insecure and not is_found_by_port:
            return ZmqTransport()
        user_key = UserKey()
        if has_file and all(map(is_socket_file, self._seeds)):
            return ZmqTransport(user_key=user_key)
        security = user_key.security  # a key that cannot be stored fails the start
        self._key_file = user_key.path
        return ZmqTransport(security=None if has_file else security, user_key=user_key)

    def open(self, core: Core, closing: Callable[[], bool]) -> str:
        """Start listening, and return the endpoint to advertise.

        Raises:
            BindError: the endpoint cannot be bound.
            ClosedError: `closing` became true while the host name was being resolved.
            ConfigError: this host has no rendezvous directory that is private to this user.
        """
        if not self.listens:
            return VIA + core.status.id
        transport = core.transport
        refresh = partial(self.refresh, core)
        on_resolved = partial(core.wakeups.call_soon, "seeds", refresh, wake=True)
        self.seeds.resolve(self._interval_s, on_resolved)
        if self._bind is None:
            self._bound = self._listen_locally(transport)
        else:
            self._bound = self._listen(self._bind, transport, closing)
            if self._advertise:
                self._advertise = with_port_of(self._advertise, self._bound)
            self.warning = only_this_host(self._bind, self._bound, self._advertise)
        if self._bind is None or path_of(self._bound):
            self._scanner = Scanner(
                core, partial(self._scan, transport), partial(self._on_scanned, core)
            )
        self._own = OwnAddress(self._bind or "", self._bound, self._advertise)
        if self._own.provisional:
            self._derive_address(closing)
        if self.warning:
            log.warning("%s", self.warning, extra=log_fields("loopback_address", core.status.name))
        self._warn_of_remote_seed(core)
        if ports := self._seeded_ports():
            # Other workers on this host may have the other ports of the range: dial those too.
            self.seeds.siblings = siblings(ports, self._bound)
        return self.endpoint

    def open_pipes(self, core: Core) -> None:
        """Create a pipe if this node uses local discovery. Without one, peers use the links."""
        is_local = self.seeds.local is not None and not self._advertise
        is_wanted = is_local and HAS_PIPES and core.config.pipe_peers_max
        if is_wanted and isinstance(core.transport, ZmqTransport):
            with contextlib.suppress(OSError):
                self.pipes = NodePipes(core, core.transport, self._bound)

    def close_pipes(self) -> None:
        if self.pipes is not None:
            self.pipes.shut_down()

    def wait_for_scan(self) -> None:
        """Call this before the transport closes: a scan uses its lock, and creates directories."""
        if self._scanner is not None:
            self._scanner.join()
        if self.pipes is not None:
            self.pipes.exchange.close_unwatched()

    def _warn_of_remote_seed(self, core: Core) -> None:
        if self.warning or self._advertise or not is_loopback_or_path(self._bound):
            return
        for seed, endpoints in self.seeds.by_seed().items():
            if endpoints and all(map(_is_remote, endpoints)):
                self.warning = (
                    f"the seed {seed} is on another host, and cannot answer: this node listens "
                    f"only at {self._bound}. Set {self._bind_name} to 'tcp://*:*', or to an "
                    "address of this host"
                )
                log.warning(
                    "%s", self.warning, extra=log_fields("loopback_address", core.status.name)
                )
                return

    def _listen(self, bind: str, transport: Transport, closing: Callable[[], bool]) -> str:
        try:
            _check_port(bind)
            _resolve_bind_host(bind, closing)
            return _absolute(_bind_first_free(bind, transport))  # ipc://* is relative
        except BindError as error:
            advice = self._advice(bind, error)
            raise BindError(endpoint=bind, reason=error.reason, advice=advice) from error.__cause__

    def _advice(self, bind: str, error: BindError) -> str:
        name = self._bind_name
        host, _, port = bind.rpartition(":")
        if not is_port_taken(error):
            return f"check {name}"
        if not port.isdecimal():
            return f"widen the port range in {name}"
        ports = f"{port}-{min(int(port) + SUGGESTED_PORTS - 1, PORT_MAX)}"
        advice = f"if several processes share {name}, give it a port range: {host}:{ports}"
        if self._advertise is None or self._advertise.endswith(":*"):
            return advice
        return f"{advice}, and use * as the port of {self._advertise_name}"

    def _derive_address(self, closing: Callable[[], bool]) -> None:
        """Choose the address to advertise. If the resolver is slow, `refresh` corrects it."""
        until = monotonic() + LOOKUP_WAIT_S
        seeds = self.seeds
        while True:
            now = monotonic()
            seeds.poll(now)
            self._own.derive(seeds)
            awaits_lookup = self._own.provisional and seeds.resolving
            if not awaits_lookup or now >= until or closing():
                break
            sleep(LOOKUP_POLL_S)
        if is_loopback_or_path(self.endpoint) and all(map(is_loopback_or_path, seeds.configured)):
            self.warning = (
                f"all seeds are on this host, so this node advertises {self.endpoint}, which other "
                "hosts cannot reach; name a seed by its network address, or set "
                f"{self._advertise_name}"
            )

    @property
    def endpoint(self) -> str:
        return self._own.endpoint

    def name_with_port(self, name: str) -> str:
        """Append the port only if this node bound a later port of a range.

        The workers of one container share their settings; the port lets operators tell them apart.
        """
        if not self._bind:
            return name
        first_endpoint = next(each_port(self._bind))
        _, _, port = self._bound.rpartition(":")
        is_range = first_endpoint != self._bind
        if not is_range or first_endpoint.endswith(f":{port}"):
            return name
        with_port = f"{name}:{port}"
        return with_port if is_name(with_port) else name

    def _listen_locally(self, transport: Transport) -> str:
        local = self.seeds.local = rendezvous(self._cluster, key=self._key_file)
        if self._unnamed is not None and not runtime_dir():  # a chosen directory is a name too
            self._application = self._unnamed
            if not self.is_guest:
                self.seeds.application = self._unnamed
                self._environment = self._unnamed.environment
        for attempt in range(BIND_ATTEMPTS):
            try:
                local.prepare()
                bound = transport.bind(local.endpoint)
            except BindError, ConfigError:  # another node may remove the empty directory
                if attempt == BIND_ATTEMPTS - 1:
                    raise
            else:
                local.announce(bound, self._environment)
                # The runtime scans the directory right after `open`. So the next scan is due
                # only after a whole interval.
                self._next_poll_at = monotonic() + self._interval_s
                return bound
        raise AssertionError("not reached")

    def refresh(self, core: Core) -> None:
        """Pass changed seeds and a changed endpoint to the engine. Most ticks have nothing to do.

        The full work is due once per discovery interval, and when a socket file may be missing. It
        starts a scan, checks the machine's address and the first port of a range, and polls the
        seeds. In between, this only polls the seeds, if a DNS lookup is done or due.
        """
        if not self.listens:
            return
        now = monotonic()
        if now >= self._next_poll_at or self._check_for_missing_sockets(now):
            self._next_poll_at = now + self._interval_s
            if not core.engine.cluster.doubts.unanswered_count:  # the dials of the start are over
                self.seeds.siblings = ()  # stop dialling the other ports of the range
            if self._scanner is not None:
                self._scanner.start()
            self._replace_lost_address(core)
            self._cover_first_port(core)
            self.unreached_seeds(core)  # records the contact, which may end before a caller asks
        elif self.seeds.names is None or not self.seeds.names.is_due(now):
            return  # no lookup has finished or must start, so the seeds are unchanged
        self._poll_seeds(core, now)

    def _poll_seeds(self, core: Core, now: float) -> None:
        before = self.seeds.current
        seeds = self.seeds.poll(now)
        self._count_hung_lookups(core)
        self._report_unresolved(core)
        if seeds != before:
            self._warn_of_remote_seed(core)
        if self._own.provisional:
            self._own.derive(self.seeds)
        # Pass the endpoint before the seeds, so that this node greets new seeds with the new one.
        if self.endpoint != core.engine.info.endpoint:
            core.handle(EndpointChanged(self.endpoint))
        # While the engine awaits the addresses of its seeds, it needs even an unchanged list: it
        # must learn that a lookup has finished.
        if seeds != before or core.engine.cluster.discovery.awaits_addresses:
            core.handle(
                SeedsChanged(
                    seeds, self.seeds.resolving, self.seeds.configured, self.seeds.unresolved
                )
            )

    def _count_hung_lookups(self, core: Core) -> None:
        if self.seeds.names is None:
            return
        hung = self.seeds.names.hung
        if hung > self._hung_lookups:
            core.counters["lookups_hung"] += hung - self._hung_lookups
            self._hung_lookups = hung

    def _check_for_missing_sockets(self, now: float) -> bool:
        """Return whether `refresh` must do its full work before the discovery interval has passed.

        It must if the socket file of this node is missing. It also must while `expects_more`: the
        last scan of the directory may have missed a running node whose file was deleted.
        """
        if now < self._next_check_at or self._scanner is None or self._scanner.is_busy:
            return False
        path = path_of(self._bound)
        if path is None:
            return False
        self._next_check_at = now + SOCKET_CHECK_S
        return self.seeds.neighbours.expects_more or not os.path.lexists(path)

    def _report_unresolved(self, core: Core) -> None:
        unresolved = self.seeds.failures()
        for seed in sorted(unresolved.keys() - self._reported_unresolved):
            about = f"{seed} cannot be resolved: {unresolved[seed]}; this node keeps trying"
            core.report("unresolved", seed, text=about)
        self._reported_unresolved = set(unresolved)

    def _replace_lost_address(self, core: Core) -> None:
        def to_reach() -> Iterator[str]:
            yield from core.read(lambda: [peer.endpoint for peer in core.engine.peers()])
            yield from self.seeds.current

        before = self._own.endpoint
        endpoint_or_loss_changed = self._own.poll(core.transport, to_reach())
        if not endpoint_or_loss_changed:
            return
        if self._own.lost:
            about = (
                f"this machine does not have the address of {before} any more, which this node "
                "advertises, so other nodes cannot connect to it; bind to tcp://0.0.0.0 or to a "
                "network interface, so that the node follows address changes"
            )
            core.report("address_lost", before, text=about)
        elif self._own.endpoint != before:  # otherwise a lost address has returned
            log.info(
                "%s: the address of this machine has changed; this node now advertises %s instead "
                "of %s",
                core.status.name,
                self._own.endpoint,
                before,
            )

    def unreached_seeds(self, core: Core) -> tuple[str, ...]:
        """Return the seeds, until this node has reached a node, or itself through a seed.

        Any thread may call this.
        """

        def check() -> None:
            self._has_reached_cluster |= self._is_in_contact(core)

        if not self._has_reached_cluster:
            core.mutate(check)
        return () if self._has_reached_cluster else self.seeds.given

    def _is_in_contact(self, core: Core) -> bool:
        cluster = core.engine.cluster
        if cluster.discovery.seeds.own:
            return True
        if not self._seeded_ports():
            return cluster.growth.admissions > 0
        # The workers of a host find each other without a seed, which says nothing of other hosts.
        if any(not is_same_host(x.endpoint, cluster.me.endpoint) for x in cluster.peers.values()):
            return True
        seeds = [endpoint for found in self.seeds.by_seed().values() for endpoint in found]
        return any(cluster.at(seed) or seed in cluster.links.aliases for seed in seeds)

    def _seeded_ports(self) -> range:
        """Return this node's range of ports if a seed names the first, and else no ports.

        A port that no seed names may belong to another service with the same range.
        """
        ports = port_range(self._bind or "")
        if ports and any(seed.endswith(f":{ports[0]}") for seed in self._seeds):
            return ports
        return range(0)

    def _cover_first_port(self, core: Core) -> None:
        """Also listen on the first port of the range if it has become free: the seeds name it."""
        if ports := self._seeded_ports():
            peers = core.read(lambda: [peer.endpoint for peer in core.engine.peers() if peer.up])
            cover_first_port(
                core.transport, ports, bound=self._bound, advertised=self.endpoint, peers=peers
            )

    # ---------------------------------------------------------------- files

    def _scan(self, transport: Transport) -> _Scan:
        """Runs in the thread of the `Scanner`, and assigns no field of this object."""
        local = self.seeds.local
        error: BindError | ConfigError | None = None
        if local is not None:
            try:
                local.prepare()
            except ConfigError as unusable:
                error = unusable
        # Search first: once this node has its file again, it must know which peers lack theirs.
        neighbours = self.seeds.scan()
        has_restored = False
        try:
            has_restored = self._renew_files(transport, may_create=error is None)
        except BindError as failed:
            error = failed
        return _Scan(neighbours, has_restored, error)

    def _renew_files(self, transport: Transport, *, may_create: bool) -> bool:
        """Return whether deleted files were restored."""
        if self.pipes is not None:
            self.pipes.exchange.renew(may_create=may_create)
        has_restored = transport.renew(self._bound, may_create=may_create)
        if has_restored and self.seeds.local is not None:
            self.seeds.local.announce(self._bound, self._environment)
        return has_restored

    def _on_scanned(self, core: Core, scan: _Scan) -> None:
        core.transport.listen_again()
        if self.pipes is not None:
            self.pipes.exchange.listen()
        if scan.error is not None:
            _warn_of_lost_file(core, scan.error)
        elif scan.has_restored:
            self._on_restored(core)
        self.seeds.on_scanned(scan.neighbours)
        self._poll_seeds(core, monotonic())

    def _on_restored(self, core: Core) -> None:
        assert self._scanner is not None
        self._scanner.start()  # a node that has started since the search has missed this one
        if core.reporter.throttle.allows("restored"):
            core.reporter.warn(
                "socket_file_restored",
                f"{self._bound} was deleted, and is restored; exclude its directory from cleaners, "
                "or set RuntimeDirectoryPreserve=yes in the systemd unit",
            )

    def close(self) -> None:
        if self.seeds.local is not None:
            self.seeds.local.leave()


def _warn_of_lost_file(core: Core, error: BindError | ConfigError) -> None:
    if core.reporter.throttle.allows("restore_failed"):
        log.warning(
            "%s: new nodes may not discover this node: %s",
            core.status.name,
            error,
            extra=log_fields("socket_file_lost", core.status.name),
        )


def _is_remote(endpoint: str) -> bool:
    try:
        return not (is_loopback_or_path(endpoint) or is_on_this_machine(endpoint))
    except OSError:  # no file descriptor is free, or the system lacks IPv6
        return False


def _bind_first_free(bind: str, transport: Transport) -> str:
    failed: BindError | None = None
    for endpoint in each_port(bind):
        try:
            return transport.bind(endpoint)
        except BindError as error:
            failed = error
    assert failed is not None
    raise failed


def _absolute(endpoint: str) -> str:
    """Make an ipc path absolute: working directories differ between processes, and may change."""
    path = path_of(endpoint)
    return endpoint if path is None else f"ipc://{Path(path).absolute()}"


def _check_port(bind: str) -> None:
    try:
        read_endpoint(bind, "bind", listen=True)
    except PortError as error:
        raise BindError(endpoint=bind, reason=error.why) from None


def _resolve_bind_host(bind: str, closing: Callable[[], bool]) -> None:
    """Wait until the host name in `bind`, if any, resolves.

    ZeroMQ's own lookup cannot be cancelled, so a slow resolver would block closing the node.
    """
    if not bind.startswith("tcp://"):
        return
    host, _, _ = bind.removeprefix("tcp://").rpartition(":")
    if host == "*":
        return
    is_ip_address = address_of(f"tcp://{host}:1") is not None  # any port serves
    if is_ip_address or is_interface(bind):
        return
    errors: list[str] = []

    def run() -> None:
        try:
            resolve(host)
        except (OSError, UnicodeError) as error:
            errors.append(str(error))

    resolver = thread(run, f"lookup-{host:.40}")
    resolver.start()
    while resolver.is_alive():
        if closing():
            raise ClosedError(f"the node was closed while it resolved the host name {host}")
        resolver.join(CLOSE_POLL_S)
    if errors:
        raise BindError(endpoint=bind, reason=errors[0])
