"""Classification of advertised endpoints, without name resolution."""

from __future__ import annotations

from ipaddress import ip_address

__all__ = ["is_local"]


def is_local(endpoint: str) -> bool:
    """Return whether `endpoint` always means the local machine: loopback, ipc or unspecified.

    Non-standard numeric hosts (`127.1`, `0x7f000001`) count as local: resolvers accept them, and no
    honest node advertises one. A host name may resolve to anything.
    """
    if not endpoint.startswith("tcp://"):
        return True
    host = endpoint[len("tcp://") :].rpartition(":")[0].strip("[]").partition("%")[0].lower()
    try:
        address = ip_address(host)
    except ValueError:
        last = host.rstrip(".").rpartition(".")[2]
        return not last or last[0].isdigit() or last in ("localhost", "localdomain", "*")
    mapped = getattr(address, "ipv4_mapped", None)
    address = address if mapped is None else mapped
    return address.is_loopback or address.is_unspecified
