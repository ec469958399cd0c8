"""Checks a node's broker, and imports the libraries that it needs."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from crdtpubsub.broker.client import Client
from crdtpubsub.broker.urls import TLS_FILES, read_broker
from crdtpubsub.errors import ConfigError
from crdtpubsub.support.spelling import spelled
from crdtpubsub.transport import CurveSecurity

if TYPE_CHECKING:
    from crdtpubsub.broker.seal import Seal


class BrokerSettings:
    """Create it in the caller's thread: an import in the I/O thread could race with `fork`."""

    def __init__(self, text: object, security: CurveSecurity | None) -> None:
        self.argument = spelled("broker")
        self.urls = read_broker(text)
        self.label = ",".join([url.label for url in self.urls])
        for url in self.urls:
            for name, path in (url.tls or {}).items():
                if name in TLS_FILES and not (os.access(path, os.R_OK) and Path(path).is_file()):
                    raise ConfigError(f"{self.argument}: cannot read {name}={path!r}")
        self.adapter: type[Client] = self._import(self.urls[0].kind).Adapter
        import_module("encodings.idna")  # for lookups and TLS
        self._keys = [] if security is None else security.broker_keys()
        self._seal: type[Seal] | None = self._import("seal").Seal if self._keys else None

    def new_seal(self) -> Seal | None:
        return None if self._seal is None else self._seal(self._keys)

    def _import(self, module: str) -> ModuleType:
        try:
            return import_module(f"crdtpubsub.broker.{module}")
        except ImportError as error:
            kind = self.urls[0].kind
            raise ConfigError(
                f"{self.argument} names {self.label}, which needs the extra `{kind}` of crdtpubsub "
                f"(pip install {'redis' if kind == 'redis' else 'nats-py'} pynacl): {error}"
            ) from None
