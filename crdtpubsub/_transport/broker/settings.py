"""Checks a node's broker, and imports the libraries that it needs."""

# ruff: noqa: PLC0415

from importlib import import_module

from crdtpubsub._transport import CurveSecurity
from crdtpubsub._transport.broker.client import BrokerClient, LoginFiles, UnusableError
from crdtpubsub._transport.broker.files import (
    check_file,
    read_credentials,
    read_password,
)
from crdtpubsub._transport.broker.tls import tls_context
from crdtpubsub._transport.broker.urls import FILE_OPTIONS, BrokerUrl, read_broker
from crdtpubsub._util.spelling import spelled
from crdtpubsub.errors import ConfigError
lazy from crdtpubsub._transport.broker.seal import Seal


def has_login_files(url: BrokerUrl) -> bool:
    return url.uses_tls or any(name in url.options for name in FILE_OPTIONS)


def read_login_files(url: BrokerUrl) -> LoginFiles:
    password_path = url.options.get("password_file")
    credentials_path = url.options.get("user_credentials")
    return LoginFiles(
        tls=tls_context(url),
        password=read_password(password_path) if password_path else "",
        credentials=read_credentials(credentials_path) if credentials_path else "",
    )


class BrokerSettings:
    """A node's broker URLs, keys and adapter.

    Create the settings in the caller's thread: an import in the I/O thread could race with `fork`.
    """

    def __init__(self, text: object, security: CurveSecurity | None) -> None:
        """Parse the URLs in `text`. `security` has the keys of the node's secrets, if any."""
        self.argument = spelled("broker")  # for errors: the argument, option or variable as typed
        self.urls = read_broker(text)
        self.label = ",".join([url.label for url in self.urls])  # the URLs without credentials
        try:
            for url in self.urls:
                for name, path in url.options.items():
                    if name in FILE_OPTIONS:
                        check_file(name, path)
        except UnusableError as error:
            raise ConfigError(f"{self.argument}: {error}") from None
        import_module("encodings.idna")  # a lookup or TLS would import it in the I/O thread
        self._keys = [] if security is None else security.broker_keys()
        self._seal: type[Seal] | None = None
        try:
            self.adapter = self._import_libraries()
        except ImportError as error:
            kind = self.urls[0].kind
            packages = "redis" if kind == "redis" else "nats-py nkeys"
            raise ConfigError(
                f"{self.argument} names {self.label}, which needs the extra `{kind}` of crdtpubsub "
                f"(pip install {packages} pynacl): {error}"
            ) from None

    def check_contents(self) -> None:
        """Read the files of all URLs, also of those that the node would use only in a failover."""
        try:
            for url in self.urls:
                read_login_files(url)
        except (UnusableError, ValueError) as error:  # `ssl` may reject the value of an option
            raise ConfigError(f"{self.argument}: {error}") from None

    def new_seal(self) -> Seal | None:
        """Return a new object that encrypts messages, or None if the node has no secret."""
        return None if self._seal is None else self._seal(self._keys)

    def _import_libraries(self) -> type[BrokerClient]:
        """Import the optional libraries, and return the client class for Redis or for NATS.

        Our modules are imported by statements, because PyInstaller bundles only what those name.
        """
        if self._keys:
            from crdtpubsub._transport.broker.seal import Seal

            self._seal = Seal
        if self.urls[0].kind == "redis":
            from crdtpubsub._transport.broker import redis

            return redis.RedisAdapter
        from crdtpubsub._transport.broker import nats

        if any("user_credentials" in url.options for url in self.urls):
            import_module("nkeys")  # nats-py would import it at the login
        return nats.NatsAdapter
