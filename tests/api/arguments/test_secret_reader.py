"""Reading secrets: the documented formats work, and errors name the cause but no secret."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import ConfigError, Node
from crdtpubsub._api.secret_reader import read_secret_file, read_secret_variable
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.systems import WINDOWS, needs_unix

KEY: Final = "3f" * 32


OTHER: Final = "correct horse battery staple"


BOM: Final = "\ufeff"


def saved(tmp_path: Path, text: str | bytes) -> Path:
    path = tmp_path / "key"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


@pytest.mark.parametrize(
    ("text", "secrets"),
    [
        (f"{KEY}\n", [KEY]),
        (KEY, [KEY]),
        (f"\r\n  {KEY}  \r\n", [KEY]),
        (f"{KEY}\u00a0\n", [KEY]),
        (f"{OTHER}\n{KEY}\n", [OTHER, KEY]),
        ("a, comma is a part of a passphrase\n", ["a, comma is a part of a passphrase"]),
        (f"# the secret of the cluster\n{KEY}\n", [KEY]),
        (f"// the secret of the cluster\n; made by keygen in May\n{KEY}\n", [KEY]),
        (f"DEBUG=1\nSECRET_KEY={'4e' * 32}\nCRDTPUBSUB_SECRET={KEY}\n", [KEY]),
        (f'DEBUG=1\nCRDTPUBSUB_SECRET="{OTHER}" # of production\n', [OTHER]),
        (f"production-{KEY}\n", [f"production-{KEY}"]),
        (f"{BOM}# the secret of the cluster\n{KEY}\n# {OTHER}\n", [KEY]),
        ((BOM + KEY + "\r\n").encode("utf-16-le"), [KEY]),
        ((BOM + KEY + "\r\n").encode("utf-16-be"), [KEY]),
        ((KEY + "\r\n").encode("utf-16-le"), [KEY]),
        ((KEY + "\r\n").encode("utf-16-be"), [KEY]),
        (f"{BOM}{KEY}\r\n", [KEY]),
        (f"{KEY}\u200b\n", [KEY]),
        (f'"{KEY}"\n', [KEY]),
        (f"'{KEY}'\n", [KEY]),
        (f"“{KEY}”\n", [KEY]),
        (f'{KEY}\n"{KEY}"\n', [KEY]),
        (f'export CRDTPUBSUB_SECRET="{KEY}"\n', [KEY]),
        (f"CRDTPUBSUB_CLUSTER=production\nCRDTPUBSUB_SECRET={KEY}\n", [KEY]),
        (f"{KEY}\nCRDTPUBSUB_SECRET={OTHER}\n", [KEY, OTHER]),
        (f"CRDTPUBSUB_SECRET={KEY},{OTHER}\n", [KEY, OTHER]),
        (f"{KEY} # of production\n", [KEY]),
        (f"{OTHER}\t#of production\n", [OTHER]),
        (f'"{OTHER} # 2"\n', [f"{OTHER} # 2"]),
        ("a#hash-is-a-part-of-a-password\n", ["a#hash-is-a-part-of-a-password"]),
        ("c2VjcmV0IG9mIG9wZW5zc2w=\n", ["c2VjcmV0IG9mIG9wZW5zc2w="]),
    ],
)
def test_secret_file_is_read(text: str | bytes, secrets: list[str], tmp_path: Path) -> None:
    assert read_secret_file(saved(tmp_path, text), "--secret-file") == tuple(secrets)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("${CRDTPUBSUB_SECRET}", "not expanded"),
        ("CRDTPUBSUB_SECRET=${THE_KEY_OF_THE_CLUSTER}", "not expanded"),
        ("CRDTPUBSUB_SECRET=", "name of a setting"),
        ('CRDTPUBSUB_CLUSTER=production\nCRDTPUBSUB_SECRET=""', "contains no secret"),
        ('{"secret": null}', "JSON"),
        (f'{{"secret": "{KEY}"}}', "JSON"),
        (f'["{KEY}", "{OTHER}"]', "JSON"),
        (f'{{\n  "secret": "{OTHER}"\n}}\n', "name of a setting"),
        (f"cluster: production-eu\nsecret: {OTHER}", "name of a setting"),
        (f'$env:CRDTPUBSUB_SECRET = "{OTHER}"', "name of a setting"),
        (f'"{KEY}', "stray text"),
        (f"{KEY}\\n", "stray text"),
        (f"API_KEY={'4e' * 32}\nCLUSTER_KEY={KEY}", "stray text"),
        (OTHER.replace(" ", "\u200b"), "invisible"),
        ('"fourteen chars"', "at least 16 characters, got 14"),
    ],
)
def test_mistake_is_named_and_the_secret_is_not(text: str, cause: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=cause) as of_file:
        read_secret_file(saved(tmp_path, text), "--secret-file")
    with pytest.raises(ConfigError, match=cause) as of_variable:
        read_secret_variable(text, "CRDTPUBSUB_SECRET")
    for error in (of_file.value, of_variable.value):
        assert KEY[:8] not in str(error)
        assert "horse" not in str(error)


@pytest.mark.parametrize(
    "text", ["#put the real key here", "// put the real key here", "# put the real\r\n# key here"]
)
def test_comment_in_a_variable_is_no_secret(text: str) -> None:
    with pytest.raises(ConfigError, match="only comments"):
        read_secret_variable(text, "CRDTPUBSUB_SECRET")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "is empty"),
        ("\r\n \n", "is empty"),
        ("# nothing but a remark about it\n", "only comments"),
        ("short\n", "at least 16 characters, got 5"),
        (f"{KEY}\nshort\n", "number 2, must have at least 16"),
        (b"\xff\xfd\x00" * 20, "UTF-8"),
        (f"{KEY}\nSchl\u00fcssel des Clusters".encode("latin-1"), "in line 2; save it as UTF-8"),
        (f"{KEY},{'4e' * 32}\n", "stray text"),
        ("x" * 70_000, "longer than"),
        ("\n".join(f"{OTHER} {n}" for n in range(9)), "1 to 8"),
    ],
)
def test_file_without_a_secret_is_refused_by_name(
    text: str | bytes, expected: str, tmp_path: Path
) -> None:
    path = saved(tmp_path, text)
    with pytest.raises(ConfigError) as caught:
        read_secret_file(path, "--secret-file")
    assert str(caught.value).startswith(f"--secret-file {path}")
    assert expected in str(caught.value)
    assert caught.value.__context__ is None  # an error of Python's would hold what was read


@pytest.mark.parametrize("secret", [KEY, OTHER + " and more", "q/" * 20, "x" * 300])
def test_secret_in_the_place_of_its_file_is_not_shown(secret: str) -> None:
    with pytest.raises(ConfigError, match="path of a file") as caught:
        read_secret_file(secret, "--secret-file")
    assert secret not in str(caught.value)
    assert read_secret_variable(f"/{secret}", "CRDTPUBSUB_SECRET") == (f"/{secret}",)


def test_unreadable_path_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nowhere cannot be read: No such file"):
        read_secret_file(tmp_path / "nowhere", "--secret-file")
    with pytest.raises(ConfigError, match=r"nowhere cannot be read: No such file"):
        read_secret_file(r"C:\ProgramData\service\secrets\nowhere", "--secret-file")
    cause = "Permission denied" if WINDOWS else "Is a directory"
    with pytest.raises(ConfigError, match=f"cannot be read: {cause}"):
        read_secret_file(tmp_path, "--secret-file")


@needs_unix("named pipes")
def test_pipe_is_read_as_a_file_is(tmp_path: Path) -> None:
    """`--secret-file <(vault read ...)`."""
    path = tmp_path / "pipe"
    os.mkfifo(path)
    writer = threading.Thread(target=path.write_text, args=(KEY,))
    writer.start()
    assert read_secret_file(path, "--secret-file") == (KEY,)
    writer.join()


@pytest.mark.parametrize(
    ("text", "secrets"),
    [
        (f" {KEY}\r", (KEY,)),
        (f"{KEY}, {OTHER}", (KEY, OTHER)),
        ("#a-password-of-a-generator", ("#a-password-of-a-generator",)),
        (f"#a-password-of-a-generator, {KEY}", ("#a-password-of-a-generator", KEY)),
        (f'"{KEY}"', (KEY,)),
        (f'"{KEY},{OTHER}"', (KEY, OTHER)),
        (f'"{KEY}","{OTHER}"', (KEY, OTHER)),
        (f"{KEY}\n{OTHER}\n", (KEY, OTHER)),
        (f"# the secret of the cluster\n{KEY}\n", (KEY,)),
        (f"{OTHER} # of production", (OTHER,)),
        (f"CRDTPUBSUB_SECRET={KEY},{OTHER}", (KEY, OTHER)),
    ],
)
def test_secret_variable_is_read(text: str, secrets: tuple[str, ...]) -> None:
    assert read_secret_variable(text, "CRDTPUBSUB_SECRET") == secrets


@pytest.mark.net
@pytest.mark.parametrize("seeded", [True, False], ids=["by a seed", "on this host"])
@async_test
async def test_quoted_secret_connects_to_the_bare_one(seeded: bool, tmp_path: Path) -> None:
    secret = read_secret_file(saved(tmp_path, f'"{KEY}"\n'), "--secret-file")
    bind = "tcp://127.0.0.1:*" if seeded else None
    async with Node(bind, name="there", secret=KEY) as there:
        seeds = [there.endpoint] if seeded else []
        async with Node(name="new", seeds=seeds, secret=secret) as new:
            await until(lambda: [p.name for p in there.peers() if p.linked] == ["new"])
            await until(lambda: [p.name for p in new.peers() if p.linked] == ["there"])
