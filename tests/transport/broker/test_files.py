"""The files that a URL names work as editors save them, or are refused with the path and cause."""

import os
import random
import ssl
import subprocess
import tempfile
import traceback
from urllib.parse import quote

import pytest

from crdtpubsub import ConfigError, Node, SyncNode
from crdtpubsub._transport.broker.files import LOGIN_BYTES_MAX
from crdtpubsub._transport.broker.pem import CLEANED_BYTES_MAX
from crdtpubsub._transport.broker.tls import tls_context
from crdtpubsub._transport.broker.urls import FILE_OPTIONS, read_broker
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port
from tests.transport.broker.helpers import (
    connects,
    in_operator_mode,
    with_mutual_tls,
    write_certificate,
)

pytestmark = pytest.mark.net

FORMS = {
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "crlf twice": lambda text: text.replace("\n", "\r\r\n").encode(),
    "bom": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16 without bom": lambda text: text.encode("utf-16-be"),
    "indented": lambda text: ("\t" + text.replace("\n", "\n  ")).encode(),
    "trailing spaces": lambda text: text.replace("\n", " \xa0\n").encode(),
    "no last line end": lambda text: text.rstrip().encode(),
}


async def connects_in_each_form(url, *paths):
    texts = [path.read_text() for path in paths]
    for save in FORMS.values():
        for path, text in zip(paths, texts, strict=True):
            path.write_bytes(save(text))
        await connects(url)


def split(pem):
    """Return the certificate and the key of a file that has both."""
    key, mark, certificate = pem.read_text().partition("-----BEGIN CERTIFICATE")
    return mark + certificate, key


def context_of(options):
    pytest.importorskip("nats")
    return tls_context(*read_broker(f"tls://127.0.0.1?{options}"))


def refusal(options):
    """Return the error of a node whose server is not even up."""
    pytest.importorskip("nats")
    with pytest.raises(ConfigError) as caught:
        SyncNode(broker=f"tls://127.0.0.1:{free_port()}?{options}").start()
    assert "s3cr" not in "".join(traceback.format_exception(caught.value, limit=0))
    return str(caught.value)


@pytest.mark.slow
@async_test
async def test_credentials_work_in_each_form(tmp_path):
    with in_operator_mode(path := tmp_path / "user.creds") as broker:
        await connects_in_each_form(f"{broker.url}?user_credentials={path}", path)


@pytest.mark.slow
@async_test
async def test_certificates_and_keys_work_in_each_form(tmp_path, monkeypatch):
    with with_mutual_tls("redis", tmp_path) as broker:
        (copies := tmp_path / "copies").mkdir()
        monkeypatch.setattr(tempfile, "tempdir", str(copies))
        certificate, key = paths = tmp_path / "certificate", tmp_path / "key"
        for path, text in zip(paths, split(tmp_path / "both.pem"), strict=True):
            path.write_text(text)
        options = f"ssl_ca_certs={certificate}&ssl_certfile={certificate}&ssl_keyfile={key}"
        await connects_in_each_form(f"{broker.url.partition('?')[0]}?{options}", *paths)
        assert os.listdir(copies) == []  # noqa: PTH208


@pytest.mark.parametrize(
    ("form", "cut"), [("crlf", 0), ("crlf", 1), ("indented", 0), ("utf-16", 1)]
)
def test_certificate_that_is_cut_short_is_never_dropped_silently(form, cut, tmp_path):
    parts = [split(write_certificate(tmp_path))[0] for _ in range(2)]
    parts[cut] = parts[cut].partition("-----END")[0]
    (path := tmp_path / "bundle").write_bytes(FORMS[form]("".join(parts)))
    assert refusal(f"ssl_ca_certs={path}").endswith("it has no END line of its own")
    parts[cut] = "".join(parts[cut].splitlines(keepends=True)[:-2]) + "-----END CERTIFICATE-----\n"
    path.write_bytes(FORMS[form]("".join(parts)))
    assert f"damaged in ssl_ca_certs={str(path)!r}" in refusal(f"ssl_ca_certs={path}")


ODD_BUT_VALID = {
    "plain": lambda pem: pem,
    "a comment that looks like UTF-16": lambda pem: 2000 * "x".encode("utf-16-le") + b"\n" + pem,
    "a comment with the mark of UTF-16": lambda pem: b"\xff\xfe\n" + pem,
    "a comment that quotes a header": lambda pem: b"-----BEGIN lines open a block\n" + pem,
    "dashes": lambda pem: b"-----\n" + pem + b"----------\n",
    "another kind of block": lambda pem: (
        b"-----BEGIN X9.42 DH PARAMETERS-----\nAAAA\n-----END X9.42 DH PARAMETERS-----\n" + pem
    ),
    "an old label": lambda pem: pem.replace(b" CERTIFICATE-", b" X509 CERTIFICATE-"),
    "large": lambda pem: pem + (CLEANED_BYTES_MAX // 200 + 1) * (199 * b"#" + b"\n"),
}


@pytest.mark.parametrize("form", ODD_BUT_VALID)
def test_file_that_openssl_loads_is_accepted(form, tmp_path):
    pem = write_certificate(tmp_path)
    pem.write_bytes(ODD_BUT_VALID[form](pem.read_bytes()))
    direct = ssl.create_default_context(cafile=pem)
    direct.load_cert_chain(pem)
    context = context_of(f"ssl_ca_certs={pem}&ssl_certfile={pem}")
    assert context.get_ca_certs() == direct.get_ca_certs() != []


def test_authorities_in_the_url_replace_those_of_the_system(tmp_path):
    certificate, _ = split(write_certificate(tmp_path))
    assert len(context_of(f"ssl_ca_data={quote(certificate)}").get_ca_certs()) == 1
    assert context_of(f"ssl_ca_path={tmp_path}").get_ca_certs() == []


@pytest.mark.parametrize("tool", ["ec", "pkey"])  # with headers, and as PKCS #8
def test_encrypted_key(tool, tmp_path):
    pem, key = write_certificate(tmp_path), tmp_path / "key"
    command = ["openssl", tool, "-in", pem, "-aes128", "-passout", "pass:s3cr+t"]
    key.write_bytes(FORMS["utf-16"](subprocess.check_output(command, text=True)))
    options = f"ssl_certfile={pem}&ssl_keyfile={key}"
    assert context_of(f"{options}&ssl_password=s3cr%2Bt")
    assert f"{str(key)!r}: the key is encrypted, and ssl_password is missing" in refusal(options)
    assert "%2B" in refusal(f"{options}&ssl_password=s3cr+t")


def test_password_in_unrecognised_utf_16_is_refused(tmp_path):
    (path := tmp_path / "password").write_bytes("東s3cr3t".encode("utf-16-le"))
    assert refusal(f"password_file={path}").endswith("it contains a zero byte; save it as UTF-8")


@pytest.mark.slow
@pytest.mark.parametrize("option", FILE_OPTIONS)
def test_unusable_file_is_refused_with_its_path_and_cause(option, tmp_path):
    pem, path = write_certificate(tmp_path), tmp_path / "file"
    options = f"{option}={path}" + f"&ssl_certfile={pem}" * (option == "ssl_keyfile")
    start = f"broker: cannot read {option}={str(path)!r}: "
    certificate, key = split(pem)
    not_text = {
        "password_file": "it is not text in UTF-8 or UTF-16",
        "user_credentials": "it has no valid NATS USER JWT",
        "ssl_keyfile": "it contains no private key in PEM format",
    }.get(option, "it contains no certificate in PEM format")
    causes = {
        b"": "it is empty",
        " \r\n".encode("utf-16"): "it is empty",
        random.Random(0).randbytes(2000): not_text,
        ssl.PEM_cert_to_DER_cert(certificate): not_text,
        b"s3cr" + 200_000 * b" " + b"\xff": not_text,
        (certificate if option == "ssl_keyfile" else key).encode(): (
            "it contains a key or certificate" if option == "password_file" else not_text
        ),
    }
    for data, cause in causes.items():
        path.write_bytes(data)
        assert refusal(options).startswith(start + cause)
    if option.startswith("ssl_"):
        os.truncate(path, CLEANED_BYTES_MAX + 1)
        assert "is damaged" in refusal(options)
    else:
        os.truncate(path, LOGIN_BYTES_MAX + 1)
        assert refusal(options) == f"{start}it is larger than {LOGIN_BYTES_MAX:,} bytes"
    path.unlink()
    assert refusal(options).startswith(start)
    path.mkdir()
    assert refusal(options) == f"{start}it is a directory"


def test_certificate_that_does_not_fit_is_refused(tmp_path):
    certificate, key = split(write_certificate(tmp_path))
    other, path = split(write_certificate(tmp_path))[1], tmp_path / "file"
    damaged = certificate.replace("MII", "AAA", 1)
    for option, text, cause in [
        ("ssl_certfile", certificate, "it contains no private key"),
        ("ssl_certfile", certificate + other, "the key belongs to another certificate"),
        ("ssl_certfile", damaged + key, "the certificate or its key is damaged"),
        ("ssl_ca_certs", damaged, "a certificate is damaged"),
        ("ssl_ca_path", certificate, "it is not a directory"),
    ]:
        path.write_text(text)
        said = refusal(f"{option}={path}")
        assert cause in said
        assert f"{option}={str(path)!r}" in said
    assert "damaged in ssl_ca_data" in refusal("ssl_ca_data=s3cr")


@pytest.mark.parametrize("value", ["-----BEGIN%20KEY-----s3cr", "eyJs3cr.a.b", 8 * "s3cr"])
def test_secret_instead_of_a_path_is_not_shown(value):
    assert refusal(f"password_file={value}").endswith("it must be the path of a file")


@pytest.mark.slow
@async_test
async def test_running_node_survives_a_file_that_is_being_replaced(tmp_path, caplog):
    with in_operator_mode(path := tmp_path / "user.creds") as broker:
        text = path.read_text()
        async with Node(broker=f"{broker.url}?user_credentials={path}") as node:
            await until(lambda: node.connected)
            path.write_text("")
            broker.kill()
            await until(lambda: f"{str(path)!r}: it is empty" in caplog.text, timeout=3 * WAIT_S)
            broker.start()
            path.write_text(text, encoding="utf-16")
            await until(lambda: node.connected, timeout=3 * WAIT_S)
