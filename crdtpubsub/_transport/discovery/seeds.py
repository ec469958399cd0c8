"""The current seeds of a node. They come from four sources:

    a fixed address   `tcp://10.0.0.5:7400` is dialled as it is
    a host name       `tcp://name:7400` or `dns://name:7400` gives one endpoint for each address of
                      the name. `Names` resolves it again and again, in the background
    local discovery   the other nodes of this user on this host, found through a directory
    siblings          if the node has bound one port of a range: the other ports that are taken

The first two are *given* by the user. The node's start-up code sets `Seeds.local` and
`Seeds.siblings`, if they apply.
"""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from crdtpubsub._transport.discovery.applications import UnnamedApplication
from crdtpubsub._transport.discovery.local import LocalEntry
from crdtpubsub._transport.discovery.loopback import LoopbackRendezvous
from crdtpubsub._transport.discovery.names import Names
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import socket
from crdtpubsub.names import is_host

_NAMED: Final = re.compile(r"(?:dns|tcp)://([0-9A-Za-z._-]+):([0-9]{1,5})", re.ASCII)


def rendezvous(cluster: str, *, key: Path | None = None) -> LocalEntry | LoopbackRendezvous:
    """Return a new entry in this user's directory, of the kind that the system supports."""
    return LocalEntry(cluster) if system.HAS_IPC else LoopbackRendezvous(cluster, key=key)


def is_dns(text: object) -> bool:
    """Return whether `text` is `dns://name:port`. Nothing is resolved."""
    if not isinstance(text, str) or not text.startswith("dns://"):
        return False
    match = _NAMED.fullmatch(text)
    if match is None:
        return False
    host, port = match.groups()
    return is_host(host) and 0 < int(port) < 65536


class Neighbours(NamedTuple):
    """What a scan of local discovery has found."""

    endpoints: tuple[str, ...] = ()
    expects_more: bool = False
    other_clusters: tuple[str, ...] = ()
    other_applications: tuple[tuple[str, str], ...] = ()  # the endpoint and environment of each


class Seeds:
    """The changing set of seed endpoints. Not thread-safe: for the node's I/O thread."""

    def __init__(self, given: Sequence[str]) -> None:
        self.given = tuple(given)
        self._named: dict[str, tuple[str, str]] = {}  # seed -> host and port, if it needs resolving
        for seed in given:
            if host_and_port := _name_to_resolve(seed):
                self._named[seed] = host_and_port
        self.local: LocalEntry | LoopbackRendezvous | None = None
        self.application: UnnamedApplication | None = None  # set if `local` must filter by it
        self.neighbours = Neighbours()
        self.names: Names | None = None
        self.siblings: tuple[str, ...] = ()  # set only while the node starts
        self.current: tuple[str, ...] = ()  # the result of the last `poll`
        # Like `current`, but without the nodes of local discovery, and with the given seeds whose
        # names have no address yet.
        self.configured: tuple[str, ...] = ()

    def resolve(self, interval_s: float, wake: Callable[[], None]) -> None:
        """Start resolving the host names of the seeds every `interval_s`."""
        if self._named:
            hosts = sorted({host for host, _ in self._named.values()})
            self.names = Names(hosts, interval_s, wake)

    def scan(self) -> Neighbours:
        """Search the directory of local discovery. It may wait for the disk, in any one thread."""
        if self.local is None:
            return Neighbours()
        endpoints = self.local.others()
        foreign: dict[str, str] = {}
        if self.application is not None:
            foreign = self.application.find_others(endpoints, self.local.environment_of)
            endpoints = tuple([endpoint for endpoint in endpoints if endpoint not in foreign])
        other_clusters = self.neighbours.other_clusters
        # They only explain a node's isolation, and listing them opens the files of all their nodes.
        has_kept_neighbours = bool(endpoints and self.neighbours.endpoints)
        if not has_kept_neighbours:
            other_clusters = tuple(self.local.other_clusters())
        return Neighbours(
            endpoints, self.local.expects_more, other_clusters, tuple(foreign.items())
        )

    def on_scanned(self, neighbours: Neighbours) -> None:
        self.neighbours = neighbours

    def scan_and_poll(self, now: float) -> tuple[str, ...]:
        """Return the endpoints for a starting node, which may wait for the disk."""
        self.on_scanned(self.scan())
        return self.poll(now)

    def poll(self, now: float) -> tuple[str, ...]:
        """Return the current endpoints, without duplicates. Never blocks."""
        if self.names is not None:
            self.names.poll(now)
        found = [endpoint for endpoints in self.by_seed().values() for endpoint in endpoints]
        addresses = {} if self.names is None else self.names.addresses
        unresolved = [seed for seed, (host, _) in self._named.items() if not addresses.get(host)]
        self.configured = (*found, *unresolved, *self.siblings)
        found += self.neighbours.endpoints
        self.current = tuple(dict.fromkeys([*found, *self.siblings]))
        return self.current

    def by_seed(self) -> dict[str, list[str]]:
        """Return the endpoints of each given seed: none while its name is not resolved."""
        addresses = {} if self.names is None else self.names.addresses
        found = {seed: [seed] for seed in self.given}
        for seed, (host, port) in self._named.items():
            found[seed] = [f"tcp://{address}:{port}" for address in addresses.get(host, ())]
        return found

    @property
    def resolving(self) -> bool:
        """Whether more seeds may appear soon.

        That is so during the first lookup of a name. With local discovery, it is so if the
        directory was deleted, and a running node has yet to recreate its socket there.
        """
        if self.local is not None:
            return self.neighbours.expects_more
        return self.names is not None and self.names.busy

    @property
    def unresolved(self) -> tuple[str, ...]:
        """The seeds that have no address, because every lookup of their name has failed."""
        endpoints = self.by_seed()
        return tuple([seed for seed in self.failures() if not endpoints[seed]])

    def failures(self) -> dict[str, str]:
        """Return the error for each seed whose name failed to resolve at its last lookup."""
        failed = {} if self.names is None else self.names.failed
        return {seed: failed[host] for seed, (host, _) in self._named.items() if host in failed}


def _name_to_resolve(seed: str) -> tuple[str, str] | None:
    """Return the host and port of a seed that needs resolving, else None."""
    match = _NAMED.fullmatch(seed)
    if match is None:
        return None
    host, port = match.groups()
    try:
        socket.getaddrinfo(host.encode(), None, flags=socket.AI_NUMERICHOST)
    except OSError:  # the host is a name
        return host, port
    # A numeric tcp:// seed is dialled as it is. Only resolving turns dns:// into tcp://.
    return (host, port) if seed.startswith("dns://") else None
