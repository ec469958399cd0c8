"""The address that a node advertises: chosen by the route to a seed, and followed if it changes."""

from collections.abc import Iterable
from typing import Final

from crdtpubsub._transport.base import Transport
from crdtpubsub._transport.discovery.seeds import Seeds
from crdtpubsub._transport.endpoints import (
    is_everywhere,
    is_loopback_or_path,
    is_on_this_machine,
    source_to,
)
from crdtpubsub._transport.options import is_interface, needs_ipv6
from crdtpubsub._util import system
from crdtpubsub.errors import BindError

_DEFAULT_ROUTES: Final = ("tcp://198.51.100.1:1", "tcp://[2001:db8::1]:1")
"""Addresses that no network has (RFC 5737, RFC 3849). Their route is looked up; nothing is sent."""


class OwnAddress:
    """Updates the advertised endpoint when DHCP, a VPN or Wi-Fi changes the machine's address.

    An address is monitored only if the machine had it at startup: any other address belongs to a
    proxy or a NAT. If the initial address returns, the node advertises it again.

    Attributes:
        endpoint: the endpoint to advertise.
        lost: whether the machine has lost that address, and no replacement was found.
        provisional: whether `endpoint` is only a guess. A node that binds a wildcard such as
            0.0.0.0, and has no `advertise`, takes its address from the route to a seed. This
            attribute is true until `derive` finds such a route.
    """

    def __init__(self, bind: str, bound: str, advertise: str | None) -> None:
        self.lost = False
        self.provisional = advertise is None and is_everywhere(bind)
        self._bind = bind
        self._bound = [bound]  # the endpoint of the start, and then those bound as replacements
        self._advertise(advertise or bound)

    def _advertise(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self._initial = endpoint
        self._watched = not is_loopback_or_path(endpoint) and is_on_this_machine(endpoint)

    def derive(self, seeds: Seeds) -> None:
        """Advertise the address from which this host reaches the first seed that is not loopback.

        There may be no such seed: its name is not resolved yet, or it is the name of this host,
        which Debian resolves to loopback. Then use the address of the default route. But if the
        user has given only loopback seeds, advertise loopback.
        """
        host = self._local_address_towards(seeds.current)
        self.provisional = host is None
        if host is None and not all(map(is_loopback_or_path, seeds.given)):
            host = self._local_address_towards(_DEFAULT_ROUTES)
        self._advertise(_with_host(self._bound[0], host or "127.0.0.1"))

    def _local_address_towards(self, endpoints: Iterable[str]) -> str | None:
        has_ipv6 = needs_ipv6(self._bind)
        remote = [endpoint for endpoint in endpoints if not is_loopback_or_path(endpoint)]
        if not has_ipv6:  # the node listens only on IPv4: skip IPv6 addresses, which have brackets
            remote = [endpoint for endpoint in remote if "[" not in endpoint]
        return source_to(remote)

    def poll(self, transport: Transport, peers: Iterable[str]) -> bool:
        """Replace the address if the machine lost it; return whether an attribute changed.

        `peers` are the endpoints that this node must reach from the new address.
        """
        if self.provisional or not self._watched:
            return False
        before = self.endpoint, self.lost
        if is_on_this_machine(self._initial):
            self.endpoint = self._initial
            self.lost = False
        elif is_on_this_machine(self.endpoint):
            self.lost = False
        else:
            host = self._find_replacement(transport, peers)
            self.lost = host is None
            if host is not None:
                self.endpoint = _with_host(self._initial, host)
        return before != (self.endpoint, self.lost)

    def _find_replacement(self, transport: Transport, peers: Iterable[str]) -> str | None:
        """Return another local address at which this node listens, binding it if necessary."""
        if is_everywhere(self._bind):  # a wildcard, so the node listens on each new address
            return self._local_address_towards(peers)
        if not is_interface(self._bind):  # a fixed address, rather than a name such as eth0
            return None
        interface, _, _ = self._bind.removeprefix("tcp://").rpartition(":")
        host = system.address_of_interface(interface)
        if host is None:
            return None
        bound = _with_host(self._bound[0], host)
        if bound not in self._bound:
            try:
                transport.bind(bound)
            except BindError:
                return None
            self._bound.append(bound)
        return host


def _with_host(endpoint: str, host: str) -> str:
    _, _, port = endpoint.rpartition(":")
    is_ipv6 = ":" in host
    return f"tcp://[{host}]:{port}" if is_ipv6 else f"tcp://{host}:{port}"
