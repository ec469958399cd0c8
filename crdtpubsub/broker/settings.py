"""Checks a node's broker, and imports the libraries that it needs."""

# ruff: noqa: PLC0415

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from crdtpubsub.broker.client import BrokerClient
from crdtpubsub.broker.urls import FILE_OPTIONS, read_broker
from crdtpubsub.errors import ConfigError
from crdtpubsub.support.spelling import spelled
from crdtpubsub.transport import CurveSecurity

if TYPE_CHECKING:
    from crdtpubsub.broker.seal import Seal


class BrokerSettings:
    """A node's broker URLs, keys and adapter.

    Create the settings in the caller's thread: an import in the I/O thread could race with `fork`.
    """

    def __init__(self, text: object, security: CurveSecurity | None) -> None:
        self.argument = spelled("broker")
        self.urls = read_broker(text)
        self.label = ",".join([url.label for url in self.urls])
        for url in self.urls:
            for name, path in url.options.items():
                if name in FILE_OPTIONS and not (os.access(path, os.R_OK) and Path(path).is_file()):
                    raise ConfigError(f"{self.argument}: cannot read {name}={path!r}")
        import_module("encodings.idna")  # for lookups and TLS
        self._keys = [] if security is None else security.broker_keys()
        self._seal: type[Seal] | None = None
        try:
            self.adapter = self._import_libraries()
        except ImportError as error:
            kind = self.urls[0].kind
            raise ConfigError(
                f"{self.argument} names {self.label}, which needs the extra `{kind}` of crdtpubsub "
                f"(pip install {'redis' if kind == 'redis' else 'nats-py nkeys'} pynacl): {error}"
            ) from None

    def new_seal(self) -> Seal | None:
        return None if self._seal is None else self._seal(self._keys)

    def _import_libraries(self) -> type[BrokerClient]:
        """Return the adapter. PyInstaller finds only what an `import` statement names."""
        if self._keys:
            from crdtpubsub.broker.seal import Seal

            self._seal = Seal
        if self.urls[0].kind == "redis":
            from crdtpubsub.broker import redis

            return redis.RedisAdapter
        from crdtpubsub.broker import nats

        if any("user_credentials" in url.options for url in self.urls):
            import_module("nkeys")  # nats-py would import it at the login
        return nats.NatsAdapter
