"""Keeps the first port of a range open, because seeds name that port.

In a graceful reload, new workers start while the old ones still have the first ports. Once those
have ended, one of the new workers listens on the first port as well as on its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from crdtpubsub.errors import BindError
from crdtpubsub.native import socket
from crdtpubsub.runtime.logs import log
from crdtpubsub.transport.base import Transport
from crdtpubsub.transport.refusal import address_of

__all__ = ["cover_first_port"]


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
            log.info("the node at %s now also listens on %s, which seeds name", bound, endpoint)


def _is_free(endpoint: str) -> bool:
    """Try a plain socket, so that the usual failure does not disturb the one that receives."""
    if (found := address_of(endpoint)) is None:
        return False
    family, address = found
    try:
        with socket.socket(family, socket.SOCK_STREAM) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind(address)
    except OSError:
        return False
    return True
