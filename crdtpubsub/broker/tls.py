"""The TLS context for a server, which both adapters use."""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from contextlib import ExitStack
from functools import lru_cache

from crdtpubsub.broker.causes import PLUS_ADVICE
from crdtpubsub.broker.client import UnusableError
from crdtpubsub.broker.files import FILE_OPTIONS, check_file, file_error
from crdtpubsub.broker.pem import check_kinds, loadable_path
from crdtpubsub.broker.urls import BrokerUrl, verify_flags


def tls_context(url: BrokerUrl) -> ssl.SSLContext | None:
    """Return the same context until one of its files changes, as when a certificate is renewed.

    Loading the system's authorities for each attempt would keep a core busy during an outage.
    """
    if not url.uses_tls:
        return None
    options = tuple([item for item in url.options.items() if item[0].startswith("ssl_")])
    versions = [check_file(name, path) for name, path in options if name in FILE_OPTIONS]
    return _load(options, tuple(versions))


@lru_cache(maxsize=8)
def _load(options: tuple[tuple[str, str], ...], _versions: object) -> ssl.SSLContext:
    get = dict(options).get
    with ExitStack() as copies:
        context = _trusting(dict(options), copies)
        if get("ssl_certfile"):
            _load_certificate(context, dict(options), copies)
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
        try:
            context.set_ciphers(ciphers)
        except ssl.SSLError:
            raise UnusableError(f"ssl_ciphers selects no cipher, got {ciphers!r}") from None
    return context


def _trusting(options: Mapping[str, str], copies: ExitStack) -> ssl.SSLContext:
    """Return a context that trusts the authorities in the options, or else those of the system."""
    file, directory, data = map(options.get, ("ssl_ca_certs", "ssl_ca_path", "ssl_ca_data"))
    if directory and not any(map(os.path.isdir, directory.split(os.pathsep))):
        raise file_error("ssl_ca_path", directory, "it is not a directory")
    clean = file and loadable_path("ssl_ca_certs", file, copies)
    try:
        return ssl.create_default_context(cafile=clean, capath=directory, cadata=data)
    except (OSError, TypeError):  # `TypeError`: the data is not ASCII
        if file and not data:  # beside `data`, a file of revocation lists is not at fault
            check_kinds("ssl_ca_certs", file, ["CERTIFICATE"])
        sources = [f"ssl_ca_certs={file!r}"] if file else []
        sources += [f"ssl_ca_data ({PLUS_ADVICE})"] if data else []
        raise UnusableError(f"a certificate is damaged in {' or '.join(sources)}") from None


def _load_certificate(
    context: ssl.SSLContext, options: Mapping[str, str], copies: ExitStack
) -> None:
    path, key_path = options["ssl_certfile"], options.get("ssl_keyfile")
    certificate = loadable_path("ssl_certfile", path, copies)
    key = key_path and loadable_path("ssl_keyfile", key_path, copies)
    is_encrypted = False

    def password() -> str:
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
        reason = getattr(error, "reason", None) or "PEM_LIB"
        if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            cause = "the key belongs to another certificate"
        elif reason != "PEM_LIB":
            cause = f"OpenSSL reports {reason}"
        elif is_encrypted:
            cause = "the key is encrypted, and ssl_password is missing or wrong"
            cause += f"; {PLUS_ADVICE}" if " " in password() else ""
        else:
            cause = "the certificate or its key is damaged"
        files = f"ssl_certfile={path!r}" + (f" with ssl_keyfile={key_path!r}" if key_path else "")
        raise UnusableError(f"cannot use {files}: {cause}") from None
