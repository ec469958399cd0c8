"""The workers of one host that share a range of ports, of which seeds name the first.

Each worker binds the lowest free port. A graceful reload can leave the first port unused. With the
range 7400-7409 and a seed at 7400:

    1. The old workers have 7400 and 7401, so the new ones bind 7402 and 7403.
    2. The old workers end. Nothing listens at the seed's address.
    3. One new worker listens on 7400 as well as on its own port: `cover_first_port`.

A worker that starts between steps 2 and 3 binds 7400, and so is its own seed. It finds the others
by trying the ports of the range: `siblings`.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from crdtpubsub._runtime.reports.logs import log
from crdtpubsub._transport.base import Transport
from crdtpubsub._transport.endpoints import is_everywhere
from crdtpubsub._transport.refusal import address_of, is_undialable
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import socket
from crdtpubsub.errors import BindError

FREE_RUN_MAX: Final = 64
"""The search ends after this many free ports in a row, since a worker takes the lowest free one."""

PORT_MAX: Final = 65_535


def siblings(ports: range, bound: str) -> tuple[str, ...]:
    """Return the endpoints of the other ports of the range that are taken on this host.

    A range that extends to the highest port is not reserved for the workers, so other programs may
    listen in it. Then only the worker on the first port searches, because it has no other way to
    find the rest.
    """
    host, _, port_text = bound.rpartition(":")
    own_port = int(port_text)
    has_no_end = ports[-1] == PORT_MAX
    if has_no_end and own_port != ports[0]:
        return ()
    dialled = _loopback_for(host) if is_everywhere(bound) else host  # a wildcard cannot be dialled
    found = []
    last_taken = own_port
    for port in ports:
        if port > last_taken + FREE_RUN_MAX:
            break
        if port != own_port and not _is_free(f"{host}:{port}"):
            found.append(f"{dialled}:{port}")
            last_taken = max(last_taken, port)
    return tuple(found)


def _loopback_for(wildcard: str) -> str:
    """A host can bind `[::]` although IPv6 is disabled. Such a socket also accepts IPv4."""
    ipv6 = address_of("tcp://[::1]:1") if "[" in wildcard else None  # any port serves
    return "tcp://127.0.0.1" if ipv6 is None or is_undialable(ipv6) else "tcp://[::1]"


def cover_first_port(
    transport: Transport, ports: range, *, bound: str, advertised: str, peers: Iterable[str]
) -> None:
    """Listen on the first of `ports` if it is free, and the next reload would not need it.

    Args:
        transport: listens at `bound`.
        ports: the range that the workers of this host share.
        bound: the numeric endpoint of this node.
        advertised: the endpoint that peers dial.
        peers: the endpoints of the peers that are alive.
    """
    peers_on_this_host = [
        peer for peer in peers if _without_port(peer) == _without_port(advertised)
    ]
    workers = 1 + len(peers_on_this_host)
    # A reload needs two ports for each worker: one for the old process, and one for the new.
    has_extra_port = 2 * workers < len(ports)
    endpoint = f"{_without_port(bound)}:{ports[0]}"
    if has_extra_port and _is_free(endpoint):
        with suppress(BindError):  # another worker was faster
            transport.bind(endpoint)
            log.info(
                "the node at %s now also listens on %s, which is a seed address", bound, endpoint
            )


def _without_port(endpoint: str) -> str:
    host, _, _ = endpoint.rpartition(":")
    return host


def _is_free(endpoint: str) -> bool:
    """Return whether `endpoint` can be bound.

    The port is usually taken. So try a plain socket, whose failure cannot disturb the node's own.
    """
    if (found := address_of(endpoint)) is None:
        return False
    family, address = found
    try:
        with socket.socket(family, socket.SOCK_STREAM) as trial:
            trial.setsockopt(socket.SOL_SOCKET, system.SO_LISTENER, 1)
            trial.bind(address)
    except OSError:
        return False
    return True
