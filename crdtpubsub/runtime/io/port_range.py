"""The workers of one host that share a range of ports, of which seeds name the first.

In a graceful reload, new workers start while the old ones still have the first ports. Once those
have ended, one of the new workers listens on the first port as well as on its own. A worker that
starts before then takes the first port, and is its own seed: it finds the others by their ports.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from crdtpubsub import system
from crdtpubsub.concurrency.native import socket
from crdtpubsub.errors import BindError
from crdtpubsub.runtime.reports.logs import log
from crdtpubsub.transport.base import Transport
from crdtpubsub.transport.endpoints import is_everywhere
from crdtpubsub.transport.refusal import address_of

FREE_RUN_MAX: Final = 64
"""The search for workers ends after this many free ports in a row: each took the lowest one."""

PORT_MAX: Final = 65_535


def siblings(ports: range, bound: str) -> tuple[str, ...]:
    """Return the endpoints of the other ports of the range that are taken on this host.

    A range without an end is not reserved for the workers, so other programs may listen in it.
    There only the worker on the first port searches, which has no other way to find the rest.
    """
    host, _, own = bound.rpartition(":")
    if ports[-1] == PORT_MAX and int(own) != ports[0]:
        return ()
    loopback = "tcp://[::1]" if "[" in host else "tcp://127.0.0.1"
    dialled = loopback if is_everywhere(bound) else host
    found, last_taken = [], int(own)
    for port in ports:
        if port > last_taken + FREE_RUN_MAX:
            break
        if port != int(own) and not _is_free(f"{host}:{port}"):
            found.append(f"{dialled}:{port}")
            last_taken = max(last_taken, port)
    return tuple(found)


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
    host = advertised.rpartition(":")[0]
    workers = 1 + sum(peer.rpartition(":")[0] == host for peer in peers)
    endpoint = f"{bound.rpartition(':')[0]}:{ports[0]}"
    if 2 * workers < len(ports) and _is_free(endpoint):
        with suppress(BindError):  # another worker was faster
            transport.bind(endpoint)
            log.info(
                "the node at %s now also listens on %s, which is a seed address", bound, endpoint
            )


def _is_free(endpoint: str) -> bool:
    """Try a plain socket, so that the usual failure does not disturb the listening socket."""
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
