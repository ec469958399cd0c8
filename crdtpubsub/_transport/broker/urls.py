"""Reads the URLs of a broker. No error or repr shows a login.

    scheme://[user:password@]host[:port][/database][?option=value&...]

The *kind* of a URL is its broker, "redis" or "nats". Its *form* is the kind, or "sentinel" for a
scheme such as `redis+sentinel`, which lists several hosts and ends with the name of the primary.

The options begin at the first ?, and the login ends at the last @ before it. `urlsplit` gets only
the servers, one at a time: it would cut a password at / or #, and remove line ends from an option.
A ? in a password puts a part of it into other fields, so most errors do not quote what they reject.
"""

import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn
from urllib.parse import parse_qsl, urlsplit
from urllib.parse import unquote as percent_decode

from crdtpubsub._util.settings import expand_home, read_credentials_path
from crdtpubsub._util.spelling import spelled
from crdtpubsub._util.text import unquote
from crdtpubsub.errors import ConfigError
from crdtpubsub.names import is_host

Server = tuple[str, int]
"""A host and a port, or the path of a Unix socket and 0."""

_KINDS: Final = {
    "redis": "redis", "rediss": "redis", "valkey": "redis", "valkeys": "redis", "unix": "redis",
    "nats": "nats", "tls": "nats",
}  # fmt: skip
_WITH_TLS: Final = ("rediss", "valkeys", "tls")
_SENTINEL: Final = "+sentinel"
_PORTS: Final = {"redis": 6379, "nats": 4222, "sentinel": 26379}

FILE_OPTIONS: Final = (
    "password_file",
    "user_credentials",
    "ssl_ca_certs",
    "ssl_certfile",
    "ssl_keyfile",
)
"""The options that name a file."""

_TLS_OPTIONS: Final = (
    "ssl_ca_certs", "ssl_ca_data", "ssl_ca_path", "ssl_cert_reqs", "ssl_certfile",
    "ssl_check_hostname", "ssl_ciphers", "ssl_exclude_verify_flags", "ssl_include_verify_flags",
    "ssl_keyfile", "ssl_min_version", "ssl_password",
)  # fmt: skip
_LOGIN_OPTIONS: Final = {
    "redis": ("password_file",),
    "sentinel": ("password_file", "sentinel_password", "sentinel_username"),
    "nats": ("password_file", "user_credentials"),
}
_IGNORED_OPTIONS: Final = re.compile(
    r"socket_.*|retry_on_.*|health_check_interval|max_connections|timeout|protocol|"
    r"decode_responses|encoding|encoding_errors|client_name|lib_name|lib_version"
)
"""Options of redis-py that mean nothing here. An application's clients may share one URL."""

_BETWEEN_URLS: Final = re.compile(r"[\s,;]+(?=[A-Za-z]+(?:\+sentinel)?://)")
_SPLIT_PASSWORD: Final = re.compile(r"\?(?!.*password=).*@")
"""A ? before an @, which has probably cut a password in two. If `password=` follows, the @ may be a
part of that option instead."""
_PLUS_IN_LOGIN: Final = re.compile(r"(password|username)=[^&]*\+", re.IGNORECASE)
_COMMENT: Final = re.compile(r"\s#")
_VARIABLE: Final = re.compile(r"\$\{\w+\}|\$\(\w+\)|(?<!\w)\$[A-Z_]{3,}\b|%[A-Z_]{3,}%")
"""`${NAME}`, `$(NAME)`, `$NAME` or `%NAME%`."""


class SentinelAnswer(NamedTuple):
    epoch: int  # grows with each failover
    primary: Server
    at: float  # when the answer arrived


@dataclass(slots=True)  # a `Struct` cannot hide a field from `repr`, or from rich's tracebacks
class BrokerUrl:
    """A parsed URL. The last three fields keep what connections have learned, for the next one."""

    label: str  # the URL without credentials and options
    kind: str  # "redis" or "nats", which is also the name of the extra
    servers: tuple[Server, ...]  # several only if they are Sentinels
    database: int
    service: str  # the name that the Sentinels have for the primary
    uses_tls: bool
    options: Mapping[str, str] = field(repr=False)
    username: str = field(repr=False)  # for NATS without a password: a token
    password: str = field(repr=False)
    # An option with a user name or a password contains a +, which was decoded as a space.
    login_has_plus: bool = field(repr=False)
    cluster_servers: list[Server] = field(default_factory=list)
    """The servers that a Redis Cluster has named. The next attempt begins with the first."""
    sentinel_answers: dict[Server, SentinelAnswer] = field(default_factory=dict)
    size_resets: int = 0  # connections in a row that NATS ended at their first large message

    @property
    def has_password(self) -> bool:
        """Whether the URL itself contains a password or a token."""
        has_token = self.kind == "nats" and self.username and "password_file" not in self.options
        in_options = self.options.keys() & {"sentinel_password", "ssl_password"}
        return bool(self.password or has_token or in_options)

    def redact(self, text: str) -> str:
        """Remove the logins from the error of a client library, which may quote a command."""
        options = [self.options.get(name) for name in ("sentinel_username", "sentinel_password")]
        parts = filter(None, [self.username, self.password, *options])
        for part in sorted(parts, key=len, reverse=True):  # a password may contain the user name
            text = re.sub(rf"(?<!\w){re.escape(part)}(?!\w)", "***", text)
        return text


def read_broker(given: object) -> tuple[BrokerUrl, ...]:
    """Return the servers that a string, a list or pydantic's URL names, or raise `ConfigError`."""
    parts = given if isinstance(given, list | tuple) else [given]
    if not all(isinstance(part, str) or hasattr(part, "unicode_string") for part in parts):
        _reject(f"must be a URL as a str, got a {type(given).__name__}")
    text = ",".join([unquote(str(part)) for part in parts])  # `unquote` strips surrounding quotes
    try:
        urls = tuple(map(_read_url, _BETWEEN_URLS.split(text.rstrip(", "))))
    except ConfigError:  # replace the error if the text shows a more likely cause
        _, _, after_login = text.rpartition("@")
        if _COMMENT.search(after_login):
            _reject("ends with a comment; put that on a line of its own")
        if _VARIABLE.search(after_login):
            _reject("contains the name of a variable, which was not expanded")
        if _SPLIT_PASSWORD.search(text):  # the error could show a part of the password
            _reject("cannot be read; in a password, write ? as %3F")
        raise
    if len(urls) > 1 and any(url.kind != "nats" for url in urls):
        labels = ", ".join([url.label for url in urls])
        _reject(f"must be one Redis server, or servers of one NATS cluster, got {labels}")
    return urls


def verify_flags(text: str) -> int:
    """Read a list of the names in `ssl.VerifyFlags`. Raise `KeyError` for another name."""
    return sum({ssl.VerifyFlags[name].value for name in re.findall(r"\w+", text.upper())})


def _read_scheme(text: str) -> tuple[str, str, str]:
    """Return the scheme in lower case, the kind of broker, and the text after `://`."""
    scheme, found, rest = text.partition("://")
    scheme = scheme.lower()
    base = scheme.removesuffix(_SENTINEL)
    kind = _KINDS.get(base)
    allows_sentinels = kind == "redis" and base != "unix"
    if not found or kind is None or (scheme.endswith(_SENTINEL) and not allows_sentinels):
        # Show only what looks like a scheme: any other text may be a password.
        got = f", got {scheme}://" if found and re.fullmatch(r"[a-z+-]{1,20}", scheme) else ""
        _reject(
            f"must begin with redis://, rediss://, redis+sentinel://, unix://, nats:// or tls://{got}"
        )
    return scheme, kind, rest


def _reject_common_mistakes(scheme: str, login: str, address: str, query: str) -> None:
    if re.search("[&=]", address):  # the address is logged, and an option may be a password
        _reject("must have its options at the end, as in ?name=value&name=value")
    before_password, _, _ = query.partition("password=")
    if _COMMENT.search(before_password):  # a password itself may contain " #"
        _reject("ends with a comment; put that on a line of its own")
    # In `nats://a:b@host1:4222,a:b@host2`, all before the last @ would be read as the login.
    if _KINDS.get(scheme) == "nats" and re.search(r"@[\w.-]+:[0-9]+,", login):
        _reject(f"must repeat {scheme}:// for each server")


def _read_url(text: str) -> BrokerUrl:
    scheme, kind, rest = _read_scheme(text)
    base = scheme.removesuffix(_SENTINEL)
    form = "sentinel" if scheme.endswith(_SENTINEL) else kind
    # Split the rest into `login@address?query`. The address is the hosts and the path.
    rest, _, query = rest.partition("?")
    options = _read_options(query)
    login, _, address = rest.rpartition("@")  # a password often has an unescaped /, # or @
    if scheme == "unix" and rest.startswith("/"):
        login = ""  # any @ is a part of the path
        address = rest
    _reject_common_mistakes(scheme, login, address, query)
    username, _, password = map(percent_decode, login.partition(":"))
    username = options.pop("username", username)
    password = options.pop("password", password)
    if scheme == "unix":
        if not address.startswith(("/", "~/")):
            _reject("must have the form unix://[user:password@]/path")
        label = f"unix://{address}"
        path = ""
        servers: tuple[Server, ...] = ((expand_home(percent_decode(address)), 0),)
    else:
        hosts, _, path = address.partition("/")
        names = hosts.split(",") if form == "sentinel" else [hosts]
        servers = tuple([_read_server(name.strip(), scheme, form) for name in names])
        shown = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in servers]
        label = f"{scheme}://{','.join(shown)}"
    database, service = _read_path(path.removesuffix("/"), options.pop("db", ""), scheme, form)
    if scheme != "unix" and (database or service):
        label += f"/{database}/{service}".removesuffix("/")
    options = {name: x for name, x in options.items() if not _IGNORED_OPTIONS.fullmatch(name)}
    _check_options(options, (*_LOGIN_OPTIONS[form], *_TLS_OPTIONS), query)
    for name in options.keys() & {*FILE_OPTIONS, "ssl_ca_path"}:
        options[name] = read_credentials_path(options[name])
    uses_tls = base in _WITH_TLS
    tls_options = options.keys() & _TLS_OPTIONS
    if tls_options and not uses_tls:
        _reject(f"must begin with rediss:// or tls:// to use {min(tls_options)}, got {label}")
    return BrokerUrl(
        label=label,
        kind=kind,
        servers=servers,
        database=database,
        service=service,
        uses_tls=uses_tls,
        options=options,
        username=username,
        password=password,
        login_has_plus=_PLUS_IN_LOGIN.search(query) is not None,
    )


def _read_options(query: str) -> dict[str, str]:
    try:
        pairs = parse_qsl(query.strip("&"), strict_parsing=True)
    except ValueError:  # its message may quote a password
        _reject("must have name=value for each option; in a password, write ? as %3F, and & as %26")
    return {name.lower(): value for name, value in pairs}


def _read_server(text: str, scheme: str, form: str) -> Server:
    rule = f"must have the form {scheme}://[user:password@]host[:port], with a port from 1 to 65535"
    try:
        server = urlsplit(f"//{text}", allow_fragments=False)
        port = server.port
    except ValueError:  # its message may quote a password
        _reject(rule)
    host = server.hostname or ("localhost" if form == "redis" else "")  # as in redis-py
    is_ipv6 = ":" in host
    if server.netloc != text or port == 0 or not (is_ipv6 or is_host(host)):
        _reject(rule)
    return host, port or _PORTS[form]


def _read_path(path: str, database: str, scheme: str, form: str) -> tuple[int, str]:
    """Return the database number and the Sentinels' name for the primary.

    `path` is `0`, or for Sentinels `0/name` or `name`. `database` is the option `db`, which
    overrides the number in the path.
    """
    service = ""
    if form == "sentinel":
        path, _, service = path.rpartition("/")
        # If the path is only a number, it is the database, and the name is missing.
        service_pattern = r"[^\s@]+" if path else r"[^\s@]*[^\s@0-9][^\s@]*"
        if not re.fullmatch(service_pattern, service):
            _reject(f"must end with the name of the primary: {scheme}://host[,host]/0/name")
    database = database or path or "0"
    database_pattern = "0" if form == "nats" else r"[0-9]{1,9}"  # NATS has no databases
    if not re.fullmatch(database_pattern, database):
        _reject("must have no path but the number of a Redis database")
    return int(database), percent_decode(service)


def _check_options(options: Mapping[str, str], known: tuple[str, ...], query: str) -> None:
    if unknown := options.keys() - known:
        if "password=" in query.lower():  # the unknown name may be a part of the password
            _reject("has an unknown option; in a password, write & as %26")
        _reject(f"has the unknown option {min(unknown)[:40]!r}; the options are {', '.join(known)}")
    if "ssl_keyfile" in options and "ssl_certfile" not in options:
        _reject("must have ssl_certfile to use ssl_keyfile")
    for name, value in options.items():
        try:
            if name.endswith("_verify_flags"):
                verify_flags(value)
            elif name == "ssl_min_version":
                ssl.TLSVersion(int(value))
        except KeyError, ValueError:
            _reject(f"has an unknown value for {name}")


def _reject(rule: str) -> NoReturn:
    raise ConfigError(f"{spelled('broker')} {rule}") from None
