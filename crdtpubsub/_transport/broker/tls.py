"""Creates the TLS context for Redis or NATS from the `ssl_` options of a broker's URL.

An editor may have changed a PEM file so that OpenSSL skips a part of it. `loadable_path` then
returns the path of a clean copy. If OpenSSL still fails, its error rarely names the cause. So
`check_kinds` raises a clearer one if the file lacks a certificate or a key.

A + in an option of a URL is decoded as a space. `PLUS_ADVICE` says so, where that may be the cause.
"""

import os
import ssl
from collections.abc import Mapping
from contextlib import ExitStack
from functools import lru_cache
from typing import Final

from crdtpubsub._transport.broker.causes import PLUS_ADVICE
from crdtpubsub._transport.broker.client import UnusableError
from crdtpubsub._transport.broker.files import check_file, file_error
from crdtpubsub._transport.broker.pem import check_kinds, loadable_path
from crdtpubsub._transport.broker.urls import FILE_OPTIONS, BrokerUrl, verify_flags
from crdtpubsub._util.system import monotonic

RELOAD_S: Final = 10.0
"""A context that is older is not used for another connection."""


def tls_context(url: BrokerUrl) -> ssl.SSLContext | None:
    """Return the same context until one of its files changes, as when a certificate is renewed.

    Loading the system's authorities for each attempt would keep a core busy during an outage. They
    and a directory of authorities have no single file to watch, so they are loaded anew after
    `RELOAD_S`.
    """
    if not url.uses_tls:
        return None
    options = tuple(
        [(name, value) for name, value in url.options.items() if name.startswith("ssl_")]
    )
    versions = [check_file(name, path) for name, path in options if name in FILE_OPTIONS]
    period = int(monotonic() // RELOAD_S)
    return _load(options, (*versions, period))


@lru_cache(maxsize=8)
def _load(option_items: tuple[tuple[str, str], ...], _versions: object) -> ssl.SSLContext:
    """Create a context. The `_versions` serve only as a part of the cache key."""
    options = dict(option_items)
    with ExitStack() as copies:  # deletes the clean copies of PEM files
        context = _trusting(options, copies)
        if options.get("ssl_certfile"):
            _load_certificate(context, options, copies)
    if options.get("ssl_check_hostname", "").lower() in ("false", "no", "0"):
        context.check_hostname = False
    if options.get("ssl_cert_reqs", "").lower() in ("none", "cert_none"):
        context.check_hostname = False  # `ssl` requires this before `CERT_NONE`
        context.verify_mode = ssl.CERT_NONE
    included = verify_flags(options.get("ssl_include_verify_flags", ""))
    excluded = verify_flags(options.get("ssl_exclude_verify_flags", ""))
    context.verify_flags = ssl.VerifyFlags((context.verify_flags.value | included) & ~excluded)
    if version := options.get("ssl_min_version"):
        context.minimum_version = ssl.TLSVersion(int(version))
    if ciphers := options.get("ssl_ciphers"):
        try:
            context.set_ciphers(ciphers)
        except ssl.SSLError:
            raise UnusableError(f"ssl_ciphers selects no cipher, got {ciphers!r}") from None
    return context


def _trusting(options: Mapping[str, str], copies: ExitStack) -> ssl.SSLContext:
    """Return a context that trusts the authorities in the options, or else those of the system."""
    file = options.get("ssl_ca_certs")
    directory = options.get("ssl_ca_path")
    data = options.get("ssl_ca_data")
    if directory and not any(map(os.path.isdir, directory.split(os.pathsep))):
        raise file_error("ssl_ca_path", directory, "it is not a directory")
    loadable = loadable_path("ssl_ca_certs", file, copies) if file else file
    try:
        return ssl.create_default_context(cafile=loadable, capath=directory, cadata=data)
    except OSError, TypeError:  # `TypeError`: the data is not ASCII
        # If `data` has the authorities, the file may rightly contain only revocation lists.
        if file and not data:
            check_kinds("ssl_ca_certs", file, ["CERTIFICATE"])
        sources = [f"ssl_ca_certs={file!r}"] if file else []
        if data:
            sources.append(f"ssl_ca_data ({PLUS_ADVICE})")
        raise UnusableError(f"a certificate is damaged in {' or '.join(sources)}") from None


def _load_certificate(
    context: ssl.SSLContext, options: Mapping[str, str], copies: ExitStack
) -> None:
    path = options["ssl_certfile"]
    key_path = options.get("ssl_keyfile")
    certificate = loadable_path("ssl_certfile", path, copies)
    key = loadable_path("ssl_keyfile", key_path, copies) if key_path else key_path
    is_encrypted = False

    def password() -> str:
        """Return the password. OpenSSL asks for it only if the key is encrypted."""
        nonlocal is_encrypted
        is_encrypted = True
        return options.get("ssl_password", "")

    try:
        context.load_cert_chain(certificate, key, password)
    except (OSError, ValueError) as error:
        check_kinds("ssl_certfile", path, ["CERTIFICATE"])
        if key_path:
            check_kinds("ssl_keyfile", key_path, ["PRIVATE KEY"])
        else:
            check_kinds("ssl_certfile", path, ["PRIVATE KEY"])
        reason = getattr(error, "reason", None) or "PEM_LIB"  # OpenSSL's code for unreadable PEM
        if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            cause = "the key belongs to another certificate"
        elif reason != "PEM_LIB":
            cause = f"OpenSSL reports {reason}"
        elif is_encrypted:
            cause = "the key is encrypted, and ssl_password is missing or wrong"
            if " " in options.get("ssl_password", ""):
                cause += f"; {PLUS_ADVICE}"
        else:
            cause = "the certificate or its key is damaged"
        files = f"ssl_certfile={path!r}" + (f" with ssl_keyfile={key_path!r}" if key_path else "")
        raise UnusableError(f"cannot use {files}: {cause}") from None
