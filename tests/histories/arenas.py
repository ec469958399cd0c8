"""The network of a run: the proxies of `tests.chaos`, with the distance that the plan asks for."""

import asyncio
import os
import socket
import struct
import sys
from contextlib import suppress
from typing import Final

from crdtpubsub.cli.demo.proxy import HOST, ProxiedConnection
from tests.chaos import brokered, mesh
from tests.chaos.arena import Arena
from tests.histories.local import LocalCluster
from tests.histories.plan import Plan
from tests.histories.settings import BROKERS, HOSTS, SCRIPTS, UPLINK
from tests.support.lines import DistantProxy
from tests.support.network import isolate
from tests.support.processes.cluster import Process

if sys.platform == "linux":
    import fcntl

Address = tuple[str, int]

_NETWORK: Final = "192.0.2"
"""The hosts of a distant mesh have their addresses in this network, which RFC 5737 reserves."""
_SIOCSIFADDR: Final = 0x8916
_NETLINK_HEADER: Final = struct.Struct("=IHH8x")  # the size, kind and flags of a message
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG: Final = 20
_IS_REQUEST: Final = 1
_INODE_OFFSET: Final = 68  # in `struct inet_diag_msg`


def create_arena(plan: Plan) -> Arena | LocalCluster:
    if plan.transport == "local":
        return LocalCluster()
    if plan.transport == "mesh" and plan.round_trip_s:
        _add_network_to_loopback()
    hosts = (*HOSTS, *SCRIPTS, UPLINK)
    arena = _Brokered(hosts, kind=plan.transport) if plan.transport in BROKERS else _Mesh(hosts)
    arena.plan = plan
    return arena


# -------------------------------------------------------------------- a mesh


def _add_network_to_loopback() -> None:
    """Make all addresses of `_NETWORK` local, in a namespace that this process has created."""
    if isolate() is None:
        raise PermissionError("a distant mesh needs root, or `unshare -r`, for a network namespace")
    with socket.socket() as control:
        address = socket.inet_aton(f"{_NETWORK}.1")  # its class gives the prefix, /24
        fcntl.ioctl(
            control, _SIOCSIFADDR, struct.pack("16sH2x4s16x", b"lo:1", socket.AF_INET, address)
        )


class _Line(DistantProxy, mesh.ProxiedProcess.proxy_class):
    def __init__(self, arena: _Mesh, name: str) -> None:
        super().__init__(arena, name)
        self.round_trip_s = arena.plan.round_trip_s
        self._host = HOST
        if self.round_trip_s:  # on a loopback address, a node would expect no distant peers
            self._host = f"{_NETWORK}.{1 + arena.names.index(name)}"

    @property
    def endpoint(self) -> str:
        return f"tcp://{self._host}:{self.port}"

    async def listen(self) -> None:
        if self._server is None:
            self._server = server = await asyncio.start_server(
                self._accepted, self._host, self.port, backlog=1024, start_serving=False
            )
            await server.start_serving()

    async def _serve(self, link: ProxiedConnection, reader: asyncio.StreamReader) -> None:
        if self._mesh.plan.has_secret:  # the node id in the first frame is encrypted
            source = link.writers[0].get_extra_info("peername") or (HOST, 0)
            link.dialler = self._mesh.host_that_dialled(source, (self._host, self.port))
        await super()._serve(link, reader)


class _RefusingProcess(mesh.ProxiedProcess):
    """Its address refuses connections while the process loads, as it would without a proxy."""

    proxy_class = _Line

    async def address(self) -> dict[str, object]:
        options = await super().address()
        await self.proxy.refuse()
        return options


class _Mesh(mesh.Mesh):
    plan: Plan

    def make(self, name: str) -> Process:
        return _RefusingProcess(self, name, self.flags)

    def host_that_dialled(self, source: Address, target: Address) -> str:
        """Return the host whose process has this connection, or '' if it is closed already."""
        if name := _socket_between(source, target):
            for host, process in self.processes.items():
                if process.running and _has_open(process.pid, name):
                    return host
        return ""


def _socket_between(local: Address, remote: Address) -> str:
    """Return the name that Linux gives a TCP socket among the open files of its process.

    This asks sock_diag(7). Reading /proc/net/tcp would block all proxies for 10 ms or more.
    """
    hosts, ports = zip(local, remote, strict=True)
    any_cookie = b"\xff" * 8
    socket_id = struct.pack("!HH16s16s4x8s", *ports, *map(socket.inet_aton, hosts), any_cookie)
    request = struct.pack("=BB6x", socket.AF_INET, socket.IPPROTO_TCP) + socket_id
    header = _NETLINK_HEADER.pack(_NETLINK_HEADER.size + len(request), _SOCK_DIAG, _IS_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        answer = kernel.recv(4096)
    _size, kind, _flags = _NETLINK_HEADER.unpack_from(answer)
    if kind != _SOCK_DIAG:  # an error: the socket is closed
        return ""
    (inode,) = struct.unpack_from("=I", answer, _NETLINK_HEADER.size + _INODE_OFFSET)
    return f"socket:[{inode}]"


def _has_open(pid: int, name: str) -> bool:
    with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:  # it may have ended
        for descriptor in descriptors:
            with suppress(OSError):  # it may have closed this one
                if os.readlink(descriptor) == name:  # noqa: PTH115 - several times as fast
                    return True
    return False


# -------------------------------------------------------------------- a broker


class _Uplink(DistantProxy, brokered._Uplink):
    def __init__(self, arena: _Brokered, name: str) -> None:
        super().__init__(arena, name)
        self.round_trip_s = arena.plan.round_trip_s


class _BrokeredProcess(brokered._Node):
    proxy_class = _Uplink


class _Brokered(brokered.Brokered):
    plan: Plan

    def make(self, name: str) -> Process:
        process = _BrokeredProcess(self, name, self.flags)
        _first, *others = getattr(self.broker, "servers", [self.broker])
        process.proxy.others = [_Uplink(self, name) for _ in others]
        return process
