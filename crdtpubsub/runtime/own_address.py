"""The advertised address of this node, on a machine whose IP address may change."""

from __future__ import annotations

from collections.abc import Iterable

from crdtpubsub.errors import BindError
from crdtpubsub.transport.addresses import address_of_interface, is_here, source_to
from crdtpubsub.transport.base import Transport
from crdtpubsub.transport.endpoints import is_everywhere, is_for_this_host
from crdtpubsub.transport.options import is_interface

__all__ = ["OwnAddress"]


class OwnAddress:
    """Updates the advertised endpoint when DHCP, a VPN or Wi-Fi changes the machine's address.

    An address is monitored only if the machine had it at startup: any other address belongs to a
    proxy or a NAT. If the initial address returns, the node advertises it again.

    Attributes:
        endpoint: the endpoint to advertise.
        lost: whether the machine has lost that address, and no replacement was found.
    """

    def __init__(self, bind: str, bound: str, advertised: str) -> None:
        """Take the configured endpoint, the endpoint actually bound, and the advertised one."""
        self.endpoint = self._initial = advertised
        self.lost = False
        self._bind = bind
        self._bound = [bound]
        self._watched = not is_for_this_host(advertised) and is_here(advertised)

    def poll(self, transport: Transport, peers: Iterable[str]) -> bool:
        """Replace the address if the machine lost it; return whether an attribute changed.

        `peers` are the endpoints that this node must reach from the new address.
        """
        if not self._watched:
            return False
        before = self.endpoint, self.lost
        if is_here(self._initial):
            self.endpoint, self.lost = self._initial, False
        elif is_here(self.endpoint):
            self.lost = False
        else:
            host = self._find_replacement(transport, peers)
            self.lost = host is None
            if host is not None:
                self.endpoint = _with_host(self._initial, host)
        return before != (self.endpoint, self.lost)

    def _find_replacement(self, transport: Transport, peers: Iterable[str]) -> str | None:
        """Return another local address at which this node listens, binding it if necessary."""
        if is_everywhere(self._bind):
            return source_to(peer for peer in peers if not is_for_this_host(peer))
        if not is_interface(self._bind):
            return None
        host = address_of_interface(self._bind.removeprefix("tcp://").rpartition(":")[0])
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
    host = f"[{host}]" if ":" in host else host
    return f"tcp://{host}:{endpoint.rpartition(':')[2]}"
