"""The origin check: browsers send cookies to a web socket from pages of every site."""

from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from crdtpubsub.errors import ConfigError, short_repr

PORTS: Final = {"http": 80, "https": 443}


class Origins:
    """The origins that may connect beside that of the site itself."""

    def __init__(self, origins: Iterable[str] | None) -> None:
        """Check the argument `origins` of `Channels`."""
        if isinstance(origins, str) and origins != "*":
            raise ConfigError(f"origins must be a list or '*', got {short_repr(origins)}")
        given = [] if origins is None else list(origins)
        self._all = "*" in given
        self._named = frozenset([_normal(origin) for origin in given if origin != "*"])

    def allow(self, scope: Mapping[str, Any]) -> bool:
        """Return whether the request with this ASGI scope may open a web socket."""
        origins: list[str] = []
        hosts: list[str] = []
        for name, value in scope["headers"]:
            name = name.lower()
            if name == b"origin":
                origins.append(value.decode("latin-1"))
            elif name == b"host":
                hosts.append(value.decode("latin-1"))
        if self._all or not origins:  # phones and scripts send none
            return True
        if len(origins) > 1:
            return False
        origin = origins[0].lower()
        if origin in self._named or _without_port(origin) in self._named:
            return True
        has_tls = scope.get("scheme") in {"wss", "https"}
        return len(hosts) == 1 and _is_own(origin, hosts[0], has_tls=has_tls)


def _is_own(origin: str, host: str, *, has_tls: bool) -> bool:
    """Return whether a page belongs to the site that the header `Host` names.

    A proxy may end TLS, and may omit the port from `Host`. So an `https` page may use a plain
    connection, and a `Host` without a port matches any port.
    """
    try:
        page = urlsplit(origin)
        site = urlsplit(f"//{host}")
        page_port = PORTS.get(page.scheme) if page.port is None else page.port
        site_port = site.port
    except ValueError:
        return False
    if has_tls and page.scheme == "http":
        return False
    is_same_host = site.hostname is not None and site.hostname == page.hostname
    return is_same_host and site_port in {None, page_port}


def _without_port(origin: str) -> str:
    """Return the origin without the port that its scheme has anyway."""
    scheme, _, rest = origin.partition("://")
    return origin.removesuffix(f":{PORTS[scheme]}") if rest and scheme in PORTS else origin


def _normal(origin: object) -> str:
    # Browsers send the origin `null` for a page without a host, such as a local file.
    if isinstance(origin, str) and (origin == "null" or _is_origin(origin)):
        return _without_port(origin.lower())
    raise ConfigError(
        "each of origins must be 'https://host', 'https://host:port' or '*', got "
        f"{short_repr(origin)}"
    )


def _is_origin(text: str) -> bool:
    scheme, separator, host = text.partition("://")
    return bool(scheme and separator and host) and set(host).isdisjoint("/?#* ")
