"""Endpoints for a command that shares the environment of a service, as in a container.

The *service* is the application whose node the `CRDTPUBSUB_` variables configure. A command that
used them unchanged would compete for the service's port. So it uses only the service's address,
with its own port and name. The port `*` means any free port.

    the service                                the command
    CRDTPUBSUB_BIND=tcp://0.0.0.0:7400         tcp://0.0.0.0:*
    CRDTPUBSUB_ADVERTISE=tcp://10.0.0.5:7400   tcp://10.0.0.5:*
    CRDTPUBSUB_NAME=web-0                      cli-members-17 at web-0
"""

from crdtpubsub._transport.endpoints import (
    each_port,
    is_everywhere,
    is_loopback_or_path,
    is_on_this_machine,
)
from crdtpubsub._transport.options import is_interface
from crdtpubsub._util.system import address_of_interface
from crdtpubsub.names import is_via


def own_endpoints(bind: str | None, advertise: str | None) -> tuple[str | None, str | None]:
    """Return the command's `bind` and `advertise`, given the service's. None means the default."""
    if bind is None or not bind.startswith("tcp://"):
        return None, None
    host, _, port = bind.rpartition(":")
    low, _, high = port.partition("-")  # the port may be a range, such as 7400-7431
    # Stay in the service's range of ports, which a firewall may allow. Skip its first port, which
    # other nodes may have as their seed.
    own_ports = f"{int(low) + 1}-{high}" if high and int(low) < int(high) else "*"
    if advertise is None or not advertise.startswith("tcp://"):
        return f"{host}:{own_ports}", None
    return f"{host}:{own_ports}", f"{_without_port(advertise)}:*"


def service_endpoint(bind: str | None) -> str | None:
    """Return where this host can dial a service that listens on `bind`; None if that is unknown."""
    if bind is None or not bind.startswith("tcp://"):
        return bind
    endpoint = next(each_port(bind))  # of a range of ports, the first
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    if port in ("*", "0"):  # the system has chosen the port
        return None
    if is_interface(endpoint):  # such as tcp://eth0:7400
        address = address_of_interface(host)
        return f"tcp://{address}:{port}" if address else None
    if is_everywhere(endpoint):  # a wildcard such as 0.0.0.0, which cannot be dialled
        return f"tcp://127.0.0.1:{port}"
    return endpoint


def is_of_service(endpoint: str, bind: str | None, own: str) -> bool:
    """Return whether the node at `endpoint` belongs to the service in this container.

    Args:
        endpoint: what that node advertises.
        bind: where the service listens.
        own: what this command advertises.
    """
    if bind is None or is_via(endpoint):  # there is no service, or that node uses only a broker
        return False
    if is_loopback_or_path(bind):
        # The service listens on loopback or on a path. All nodes are then on this host, so only
        # the whole endpoint tells the service from the others.
        return endpoint == service_endpoint(bind)
    has_address_of_this_machine = is_on_this_machine(endpoint)
    return has_address_of_this_machine or _without_port(endpoint) == _without_port(own)


def is_own_address(endpoint: str, bind: str | None) -> bool:
    """Return whether `endpoint` has an IP address of this container or host.

    Args:
        endpoint: one address of a DNS name.
        bind: where the service listens, or would listen.
    """
    if not is_loopback_or_path(endpoint):
        return is_on_this_machine(endpoint)
    # Services that share a host may each have a loopback address. Only one of them is ours.
    service = service_endpoint(bind)
    return service is not None and _without_port(endpoint) == _without_port(service)


def _without_port(endpoint: str) -> str:
    rest, _, _port = endpoint.rpartition(":")
    return rest
