"""The TLS context for a server, which both adapters use."""

from __future__ import annotations

import ssl
from functools import lru_cache
from pathlib import Path
from typing import Final

from crdtpubsub.broker.urls import FILE_OPTIONS, BrokerUrl, verify_flags

CERTIFICATE_ADVICE: Final = (
    "name its authority with the option ssl_ca_certs=PATH, or relax the check with "
    "ssl_check_hostname=false, ssl_exclude_verify_flags=VERIFY_X509_STRICT or ssl_cert_reqs=none"
)


def tls_context(url: BrokerUrl) -> ssl.SSLContext | None:
    """Return the same context until one of its files changes, as when a certificate is renewed.

    Loading the system's authorities for each attempt would keep a core busy during an outage.
    """
    if not url.uses_tls:
        return None
    options = tuple([item for item in url.options.items() if item[0].startswith("ssl_")])
    stats = [Path(value).stat() for name, value in options if name in FILE_OPTIONS]
    return _load(options, tuple([(each.st_ino, each.st_mtime_ns, each.st_size) for each in stats]))


@lru_cache(maxsize=8)
def _load(options: tuple[tuple[str, str], ...], _versions: object) -> ssl.SSLContext:
    get = dict(options).get
    context = ssl.create_default_context(
        cafile=get("ssl_ca_certs"), capath=get("ssl_ca_path"), cadata=get("ssl_ca_data")
    )
    if get("ssl_check_hostname", "").lower() in ("false", "no", "0"):
        context.check_hostname = False
    if get("ssl_cert_reqs", "").lower() in ("none", "cert_none"):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    flags = context.verify_flags.value | verify_flags(get("ssl_include_verify_flags", ""))
    context.verify_flags = ssl.VerifyFlags(
        flags & ~verify_flags(get("ssl_exclude_verify_flags", ""))
    )
    if version := get("ssl_min_version"):
        context.minimum_version = ssl.TLSVersion(int(version))
    if ciphers := get("ssl_ciphers"):
        context.set_ciphers(ciphers)
    if certificate := get("ssl_certfile"):
        password = get("ssl_password", "")  # with None, OpenSSL prompts for one
        context.load_cert_chain(certificate, get("ssl_keyfile"), password)
    return context
