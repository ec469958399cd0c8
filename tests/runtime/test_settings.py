"""The readers of secrets and options, whose results a node does not show."""

import inspect
import os
import threading

import pytest

from crdtpubsub import ConfigError, Node
from crdtpubsub._api.environment import NodeOptions
from crdtpubsub._api.secret_reader import read_keys, read_secret_file
from crdtpubsub._transport.security import check_secrets
from tests.support.systems import needs_unix

KEY = "3f" * 32
OTHER = "4e" * 32
PASSPHRASE = "correct horse battery staple"
BOM = "\ufeff"


def saved(tmp_path, text):
    path = tmp_path / "key"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        (KEY, [KEY]),
        (KEY.upper(), [KEY.upper()]),
        (f"\r\n  {KEY}  \r\n", [KEY]),
        (f"{KEY}\u00a0\n", [KEY]),
        (f"{KEY}\u200b\n", [KEY]),
        (f"{BOM}{KEY}\r\n", [KEY]),
        (f"{BOM}# the secret of the cluster\n{KEY}\n# {OTHER}\n", [KEY]),
        (f"{KEY} # of production, since May\n", [KEY]),
        (f"{KEY}\t#of production\n", [KEY]),
        (f'"{KEY}" # of production\n', [KEY]),
        (f"'{KEY}'\n", [KEY]),
        (f"“{KEY}”\n", [KEY]),
        (f'{KEY}\n"{KEY}"\n', [KEY]),
        (f'export CRDTPUBSUB_SECRET="{KEY}"\n', [KEY]),
        (f"{OTHER}\n{KEY}\n", [OTHER, KEY]),
        (f"{OTHER}\r{KEY}\r", [OTHER, KEY]),
        (f"{KEY}, {OTHER}", [KEY, OTHER]),
        (f'"{KEY},{OTHER}"', [KEY, OTHER]),
        (f'"{KEY}","{OTHER}"', [KEY, OTHER]),
        (f"{KEY}\nCRDTPUBSUB_SECRET={OTHER}\n", [KEY, OTHER]),
        (f"CRDTPUBSUB_SECRET={KEY},{OTHER}\n", [KEY, OTHER]),
    ],
)
def test_keys_are_read(text, keys, tmp_path):
    assert read_keys(text, "CRDTPUBSUB_SECRET") == tuple(keys)
    assert read_secret_file(saved(tmp_path, text), "--secret-file") == tuple(keys)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_file_is_read_in_the_encodings_of_windows(encoding, tmp_path):
    text = f"# Schl\u00fcssel\r\n{KEY}\r\n"
    assert read_secret_file(saved(tmp_path, text.encode(encoding)), "--secret-file") == (KEY,)


PLACEHOLDERS = (
    "${CLUSTER_SECRET}", "${cluster_secret:-none}", "production-${SECRET}", "$(crdtpubsub keygen)",
    "$THE_CLUSTER_SECRET", "%CLUSTER_SECRET%", "{{ vault_cluster_secret }}",
)  # fmt: skip


@pytest.mark.parametrize(
    "text",
    [
        *PLACEHOLDERS,
        PASSPHRASE,
        "secrets/cluster.key",
        "/run/secrets/not-mounted",
        "op://prod/shop/cluster-secret",
        "DJANGO_SETTINGS_MODULE=shop.settings",
        "CRDTPUBSUB_SECRET=${THE_KEY_OF_THE_CLUSTER}",
        f"SECRET_KEY={KEY}",
        f'{{"secret": "{KEY}"}}',
        f"secret: {KEY}",
        f'"{KEY}',
        f"{KEY}\\n",
        f"{KEY}#1",
        f"{KEY} {OTHER}",
        f"{KEY},{PASSPHRASE}",
        KEY[1:],
        KEY + "0",
        f"{KEY[:32]}\u200b{KEY[32:]}",
    ],
)
@pytest.mark.parametrize("first_line", ["# a comment", OTHER], ids=["comment", "key"])
def test_other_text_is_rejected_and_not_shown(first_line, text, tmp_path):
    path = saved(tmp_path, f"{first_line}\n{text}\n")
    rule = (
        "must contain only keys of 64 hexadecimal digits, and has other text in line 2; "
        "`crdtpubsub keygen` prints a key"
    )
    with pytest.raises(ConfigError) as of_file:
        read_secret_file(path, "--secret-file")
    assert str(of_file.value) == f"--secret-file {path} {rule}"
    with pytest.raises(ConfigError) as of_variable:
        read_keys(f"{first_line}\n{text}", "CRDTPUBSUB_SECRET")
    assert str(of_variable.value) == f"CRDTPUBSUB_SECRET {rule}"


@pytest.mark.parametrize("placeholder", PLACEHOLDERS)
def test_placeholder_in_code_is_rejected(placeholder):
    for secret in (placeholder, [KEY, placeholder]):
        with pytest.raises(ConfigError, match=r"^secret=.* placeholder that was not expanded$"):
            Node(secret=secret)


@pytest.mark.parametrize("secret", [PASSPHRASE, "#a,b $(c) 100% ${d} {{e}}", "/run/secrets/shop"])
def test_any_other_secret_in_code_is_accepted(secret):
    assert check_secrets(secret) == (secret,)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "contains no key"),
        ("\r\n \n", "contains no key"),
        ("#put the real key here\n", "contains no key"),
        ('CRDTPUBSUB_SECRET=""', "contains no key"),
        (b"\xff\xfd\x00" * 20, "other text in line 1"),
        ("x" * 70_000, "longer than"),
        ("\n".join(str(n) * 64 for n in range(9)), "1 to 8"),
    ],
    ids=range(7),
)
def test_file_without_a_secret_is_refused_by_name(text, expected, tmp_path):
    path = saved(tmp_path, text)
    with pytest.raises(ConfigError) as caught:
        read_secret_file(path, "--secret-file")
    assert str(caught.value).startswith(f"--secret-file {path}")
    assert expected in str(caught.value)
    assert caught.value.__context__ is None  # an error of Python's would hold what was read


@pytest.mark.parametrize("secret", [KEY, PASSPHRASE + " and more", "q/" * 20, "x" * 300])
def test_secret_in_the_place_of_its_file_is_not_shown(secret):
    with pytest.raises(ConfigError, match="path of a file") as caught:
        read_secret_file(secret, "--secret-file")
    assert secret not in str(caught.value)


@needs_unix("named pipes")
def test_pipe_is_read_as_a_file_is(tmp_path):
    """`--secret-file <(vault read ...)`."""
    path = tmp_path / "pipe"
    os.mkfifo(path)
    writer = threading.Thread(target=path.write_text, args=(KEY,))
    writer.start()
    assert read_secret_file(path, "--secret-file") == (KEY,)
    writer.join()


def test_typed_options_are_the_arguments_of_a_node():
    parameters = inspect.signature(Node).parameters.values()
    assert NodeOptions.__annotations__ == {x.name: x.annotation for x in parameters}
