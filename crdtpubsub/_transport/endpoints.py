"""Endpoints: parsing of what users write, and which addresses belong to this host.

    localhost:7400   TCP://localhost:7400/   ::1:7400   ->   tcp://host:port

A valid endpoint is returned unchanged, except for a `~` in its path. No name is resolved here.
"""

import contextlib
import errno
import re
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NoReturn
from urllib.parse import urlsplit

import msgspec

from crdtpubsub._transport.base import is_endpoint
from crdtpubsub._transport.refusal import address_of
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import socket
from crdtpubsub._util.settings import expand_home
from crdtpubsub._util.text import unquote
from crdtpubsub.errors import ConfigError, hide_credentials, short_repr

_LOOPBACK_NAMES: Final = frozenset(
    {
        "localhost", "localhost.localdomain",
        "localhost4", "localhost4.localdomain4", "localhost6", "localhost6.localdomain6",
        "ip6-localhost", "ip6-loopback",
    }
)  # fmt: skip
"""The loopback names in the `/etc/hosts` of Debian and Fedora."""

_FORMS: Final = {"tcp": "tcp://host:port", "dns": "dns://name:port", "ipc": "ipc://path"}
_PORT: Final = re.compile(r"[0-9]{1,9}", re.ASCII)
_PORTS: Final = re.compile(r"([0-9]{1,9})-([0-9]{1,9})", re.ASCII)
_PORT_MIN: Final = 1024
"""After an IPv6 address without brackets, a lower number is more likely part of the address."""
_BRACKETS_RULE: Final = (
    "brackets must enclose an IPv6 address, and the bracket must be followed by :port"
)
_WINDOWS_PATH: Final = re.compile(r"[A-Za-z]:(\\|/(?!/))|\\\\")


class PortError(ConfigError):
    """The port to listen on is not valid, but the host is.

    Attributes:
        why: what is wrong with the port.
    """

    def __init__(self, text: str, why: str) -> None:
        super().__init__(text)
        self.why = why


def read_endpoint(
    text: object,
    argument: str,
    *,
    schemes: tuple[str, ...] = ("tcp", "ipc"),
    listen: bool = False,
    any_port: bool = False,
) -> str:
    """Return the endpoint that `text` means, as `scheme://host:port` or `ipc://path`.

    Args:
        text: the user's input.
        argument: the name of the argument, for the error.
        schemes: the allowed schemes; `text` without a scheme means tcp.
        listen: `*`, 0 and a range as in 7400-7431 are allowed as port, and `*` as host.
        any_port: `*` is allowed as port.

    Raises:
        ConfigError: `text` is invalid; the message names the argument, the rule and the value.
        PortError: only the port to `listen` at is wrong.
    """
    rule = _AllowedForms(text, argument, schemes, listen=listen, any_port=any_port or listen)
    if not isinstance(text, str):
        rule.fail("it must be a str")
    # A valid path is taken literally. `unquote` would strip the white space at its end.
    if "ipc" in schemes and text.startswith("ipc://") and is_endpoint(text):
        return _ipc(text.removeprefix("ipc://"), rule)
    typed = unquote(text)
    if _WINDOWS_PATH.match(typed):
        rule.fail("it is the path of a file, not an endpoint")
    scheme, has_scheme, rest = typed.partition("://")
    if not has_scheme:
        scheme = "tcp"
        rest = typed
    scheme = scheme.lower()
    if scheme.startswith(("redis", "valkey", "nats")):
        rule.fail("pass the URL of a broker as broker=, --broker or CRDTPUBSUB_BROKER")
    if "@" in typed and scheme != "ipc":
        _, _, after_login = typed.rpartition("@")
        without_password = msgspec.structs.replace(rule, text=f"...@{after_login}")
        without_password.fail("an endpoint has no user or password")
    if not has_scheme and typed.lower().startswith(("tcp:", "dns:", "ipc:")):
        rule.fail("the scheme must be followed by ://")
    if scheme not in schemes:
        rule.fail(f"{scheme}:// is not allowed here")
    if scheme == "ipc":
        return _ipc(rest, rule)
    host, port = _split(rest, rule)
    return f"{scheme}://{_host(host, rule)}:{_port(port, rule)}"


class _AllowedForms(msgspec.Struct, frozen=True):
    """The arguments of one call of `read_endpoint`: what it allows, and how it reports an error."""

    text: object
    argument: str
    schemes: tuple[str, ...]
    listen: bool
    any_port: bool

    def fail(self, why: str, *, port: bool = False) -> NoReturn:
        """Raise a `ConfigError`, or a `PortError` if the `port` to listen at is wrong."""
        forms = [_FORMS[scheme] for scheme in self.schemes if scheme != "ipc" or system.HAS_IPC]
        if self.any_port:
            forms.insert(1, "tcp://host:*")
        allowed = f"{', '.join(forms[:-1])} or {forms[-1]}"
        why = hide_credentials(why)  # it may quote a part of the text
        message = f"{self.argument} must be {allowed}, got {short_repr(self.text)}: {why}"
        raise PortError(message, why) if port and self.listen else ConfigError(message)


def _ipc(path: str, rule: _AllowedForms) -> str:
    directory, _, name = path.rpartition("/")
    if directory.startswith("~"):
        path = f"{expand_home(directory)}/{name}"
    if problem := system.ipc_problem(path):
        rule.fail(problem)
    if not is_endpoint(f"ipc://{path}"):
        rule.fail(
            f"the path must be 1 to {system.IPC_PATH_BYTES_MAX} bytes without control characters"
        )
    return f"ipc://{path}"


def _split(rest: str, rule: _AllowedForms) -> tuple[str, str]:
    """Split `rest` into host and port. An IPv6 host is returned in brackets."""
    if not (rest.isascii() and rest.isprintable()):
        rule.fail("it may contain only printable ASCII characters")
    try:
        parts = urlsplit(f"//{rest}")
    except ValueError:
        rule.fail(_BRACKETS_RULE)
    if parts.netloc != rest.rstrip("/"):
        rule.fail("an endpoint has no path or options")
    # `parts.hostname` would change the case of an interface, and `parts.port` rejects * and ranges.
    host, colon, port = parts.netloc.rpartition(":")
    if parts.netloc.endswith("]") or not (colon or port.isdigit()):  # a number alone is a port
        host = parts.netloc
        port = ""
    if not host:
        rule.fail("the host is missing; use 127.0.0.1 for this host")
    if host.startswith("["):
        if not host.endswith("]"):
            rule.fail(_BRACKETS_RULE)
    elif ":" in host:  # a template such as tcp://$(POD_IP):7400 adds no brackets
        is_high_number = _PORT.fullmatch(port) is not None and int(port) >= _PORT_MIN
        is_port = is_high_number or port == "*" or _PORTS.fullmatch(port) is not None
        if _ipv6(host) is None or not is_port:
            rule.fail("an IPv6 address needs brackets, as in tcp://[::1]:7400")
        host = f"[{host}]"
    if not port:
        rule.fail(f"the port is missing, as in {host}:7400", port=True)
    return host, port


def _host(host: str, rule: _AllowedForms) -> str:
    if host.lower() == "localhost.":  # few hosts files list the name with DNS's trailing dot
        return host[:-1]
    if host == "*" and rule.listen:
        return host
    if not is_endpoint(f"tcp://{host}:1"):  # the port is a placeholder
        rule.fail(f"{short_repr(host)} is not a valid host name or address")
    return host


def _port(port: str, rule: _AllowedForms) -> str:
    if port == "*" and rule.any_port:
        return port
    ports = _PORTS.fullmatch(port)
    if rule.listen and ports is not None:
        low, high = map(int, ports.groups())
        if not 1 <= low <= high <= 65535:
            rule.fail(
                "a port range must be ascending and within 1 to 65535, such as 7400-7431", port=True
            )
        return f"{low}-{high}"
    if not _PORT.fullmatch(port):
        rule.fail(f"the port must be a number, not {short_repr(port)}", port=True)
    lowest = 0 if rule.listen else 1  # to a listener, 0 means any free port
    if not lowest <= int(port) <= 65535:
        rule.fail(f"the port must be 1 to 65535, not {int(port)}", port=True)
    return str(int(port))


def each_port(endpoint: str) -> Iterator[str]:
    """Yield an endpoint for each port of a range, lowest first, or else `endpoint` itself."""
    if not (ports := port_range(endpoint)):
        yield endpoint
    without_port, _, _ = endpoint.rpartition(":")
    for number in ports:
        yield f"{without_port}:{number}"


def port_range(endpoint: str) -> range:
    """Return the ports of an endpoint such as `tcp://host:7400-7431`; no ports for any other."""
    ports = _PORTS.fullmatch(_port_text(endpoint))
    if ports is None or not endpoint.startswith("tcp://"):
        return range(0)
    low, high = map(int, ports.groups())
    return range(low, high + 1)


def with_port_of(endpoint: str, bound: str) -> str:
    """Return `endpoint`, with the port of `bound` in place of a port `*`."""
    if not endpoint.startswith("tcp://") or not endpoint.endswith(":*"):
        return endpoint
    return endpoint.removesuffix("*") + _port_text(bound)


def _port_text(endpoint: str) -> str:
    _, _, port = endpoint.rpartition(":")
    return port


def is_loopback_or_path(endpoint: str) -> bool:
    """Return whether `endpoint` is local only: a path, or a loopback address or name."""
    scheme, host = _parts(endpoint)
    address = _address(host)
    if scheme == "ipc":
        return True
    if address is None:
        return host.lower() in _LOOPBACK_NAMES
    return address.is_loopback


def only_this_host(bind: str, bound: str, advertise: str | None = None) -> str:
    """Explain why other hosts cannot dial a node that is meant to accept them, or return ''.

    Args:
        bind: the configured endpoint.
        bound: the numeric address that was bound.
        advertise: the endpoint announced to peers, if it differs.
    """
    if is_loopback_or_path(bind):  # the user wants no other hosts
        return ""
    port = _port_text(advertise or bound)
    if is_loopback_or_path(bound):
        return (
            f"{bind} resolves to {bound}, to which only this host can connect (Debian's /etc/hosts "
            f"maps the host name to loopback); bind to tcp://0.0.0.0:{port}, and advertise an "
            "address of this host"
        )
    if advertise is not None and is_loopback_or_path(advertise):
        return (
            f"the advertised endpoint {advertise} is a loopback address, which other hosts cannot "
            f"reach; advertise an address of this host, as in tcp://10.0.0.5:{port}"
        )
    return ""


def is_everywhere(endpoint: str) -> bool:
    """Return whether `endpoint` is a wildcard address, which can be bound but not dialled."""
    scheme, host = _parts(endpoint)
    address = _address(host)
    return scheme == "tcp" and (host == "*" or (address is not None and address.is_unspecified))


def _parts(endpoint: str) -> tuple[str, str]:
    """Return the scheme and the host. An IPv6 host keeps its brackets."""
    scheme, _, rest = endpoint.partition("://")
    address, bracket, _ = rest.partition("]")
    if bracket:
        return scheme, address + bracket
    host, _, _ = rest.partition(":")
    return scheme, host


def _address(host: str) -> IPv4Address | IPv6Address | None:
    """Parse `host` as an IP address in any form that the system accepts (0, 127.1)."""
    if (ipv6 := _ipv6(host.strip("[]"))) is not None:
        return ipv6.ipv4_mapped or ipv6
    try:
        return IPv4Address(socket.inet_aton(host.strip("[]")))
    except OSError, UnicodeError:
        return None


def _ipv6(text: str) -> IPv6Address | None:
    try:
        return IPv6Address(text)
    except ValueError:
        return None


def is_on_this_machine(endpoint: str) -> bool:
    """Return whether the IP address of `endpoint` belongs to any interface of this machine.

    Unlike `is_loopback_or_path`, this includes addresses that other hosts can reach. The result is
    False for a host name or a path.
    """
    found = address_of(endpoint)  # the socket address; None for a host name
    if found is None:
        return False
    family, address = found
    if isinstance(address, str):  # an ipc path
        return False
    host, _port, *ipv6_fields = address
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0, *ipv6_fields))  # only an address of this machine can be bound
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
    return True


def source_to(endpoints: Iterable[str]) -> str | None:
    """Return the local source address for the first of `endpoints` that has a route."""
    for endpoint in endpoints:
        found = address_of(endpoint)
        if found is None:
            continue
        family, address = found
        if isinstance(address, str):  # an ipc path
            continue
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # on a datagram socket, `connect` only looks up the route
            source_host, *_ = probe.getsockname()
            return str(source_host)
    return None
