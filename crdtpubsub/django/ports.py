"""Lets the workers of one host share a setting that names a single port."""

from typing import Any, Final

from crdtpubsub import BindError, Node
from crdtpubsub._api.for_integrations import shared_as_guest
from crdtpubsub._util.settings import read_variable

PORTS: Final = 256
"""The number of ports that a worker tries if its configured port is taken."""


async def shared_node(options: dict[str, Any], *, as_guest: bool = True) -> Node:
    """Return the node of this process. If its port is taken, it listens on the next free one.

    As a guest, it needs no cluster name to run beside another application on its host.
    """
    get_node = shared_as_guest if as_guest else Node.shared
    options = options | {"wait_for_peers": False}  # each call of the layer has its own wait
    try:
        return await get_node(**options)
    except BindError as error:
        return await get_node(**with_port_range(options, error.endpoint))


def with_port_range(options: dict[str, Any], taken: str) -> dict[str, Any]:
    """Return the options with a range of ports that begins at the endpoint `taken`."""
    host, _, port = taken.rpartition(":")
    if not port.isdecimal():
        return options
    options = {**options, "bind": f"{host}:{port}-{min(int(port) + PORTS - 1, 65535)}"}
    advertise = options.get("advertise") or read_variable("CRDTPUBSUB_ADVERTISE")
    if advertise.endswith(f":{port}"):
        options["advertise"] = f"{advertise.removesuffix(port)}*"  # `*`: the port that gets bound
    return options
