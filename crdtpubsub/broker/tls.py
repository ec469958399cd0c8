"""The TLS context for a server, which both adapters use."""

from __future__ import annotations

import ssl
from functools import lru_cache
from pathlib import Path

from crdtpubsub.broker.urls import TLS_FILES, BrokerUrl


def tls_context(url: BrokerUrl) -> ssl.SSLContext | None:
    """Return the same context until one of its files changes, as when a certificate is renewed.

    Loading the system's authorities for each attempt would keep a core busy during an outage.
    """
    if url.tls is None:
        return None
    files = tuple(map(url.tls.get, TLS_FILES))
    stats = [Path(file).stat() for file in files if file]
    versions = tuple([(each.st_ino, each.st_mtime_ns, each.st_size) for each in stats])
    return _load(files, versions, url.verifies_certificate, url.verifies_name)


@lru_cache(maxsize=8)
def _load(
    files: tuple[str | None, ...], _versions: object, verifies: bool, verifies_name: bool
) -> ssl.SSLContext:
    authorities, certificate, key = files
    context = ssl.create_default_context(cafile=authorities)
    context.check_hostname = verifies_name
    if not verifies:
        context.verify_mode = ssl.CERT_NONE
    if certificate is not None:
        context.load_cert_chain(certificate, key, password="")  # or OpenSSL prompts for one
    return context
