"""The addresses of this machine, as the kernel knows them. Nothing is sent or resolved."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import struct
from collections.abc import Iterable
from typing import Final

from crdtpubsub.native import socket
from crdtpubsub.transport.refusal import address_of

__all__ = ["address_of_interface", "is_here", "source_to"]

_SIOCGIFADDR: Final = 0x8915
"""Linux, netdevice(7): the IPv4 address of an interface."""


def is_here(endpoint: str) -> bool:
    """Return whether `endpoint` has an address of this machine. False for host names."""
    found = address_of(endpoint)
    if found is None or isinstance(found[1], str):
        return False
    family, address = found
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address[0], 0, *address[2:]))
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
    return True


def source_to(endpoints: Iterable[str]) -> str | None:
    """Return the local source address for the first of `endpoints` that has a route."""
    for endpoint in endpoints:
        found = address_of(endpoint)
        if found is None or isinstance(found[1], str):
            continue
        with contextlib.suppress(OSError), socket.socket(found[0], socket.SOCK_DGRAM) as probe:
            probe.connect(found[1])  # for a datagram socket that only looks up the route
            return str(probe.getsockname()[0])
    return None


def address_of_interface(name: str) -> str | None:
    """Return the IPv4 address of a network interface, or None if it has none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            ifreq = fcntl.ioctl(
                probe.fileno(), _SIOCGIFADDR, struct.pack("256s", name.encode()[:15])
            )
        except OSError:
            return None
    return str(socket.inet_ntoa(ifreq[20:24]))
