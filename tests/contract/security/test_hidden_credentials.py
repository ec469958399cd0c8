"""No error shows a secret, or a password or key that was put into the wrong setting."""

import traceback

import pytest

from crdtpubsub import ConfigError, InvalidNameError, Node
from crdtpubsub.errors import short_repr
from tests.cli.helpers import run
from tests.contract.helpers import SECRET

PART = "c0ffee"
KEY = f"{PART}12" * 8
PASSWORDS = [PART, f"{PART},{PART}", f"{PART} {PART}", f"{PART}@{PART}/{PART}#", f"{PART}-" * 40]
SCHEMES = ["redis", "redis+sentinel", "valkey", "nats", "tls", "unix", "amqp", "https", "tcp"]
TEXTS = [
    *[f"{scheme}://{PART}:{word}@a.example,b/0/main" for scheme in SCHEMES for word in PASSWORDS],
    *[f"{scheme}://a.example/x?password={PART}" for scheme in SCHEMES],
    KEY,
    f"{KEY} # since 1.5.",
    f"CRDTPUBSUB_SECRET={KEY}",
]


def traceback_of(**arguments):
    with pytest.raises((ConfigError, InvalidNameError)) as caught:
        Node(**arguments)
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("argument", ["bind", "seeds", "advertise", "config", "codec", "insecure"])
def test_argument_is_not_shown(argument):
    for text in TEXTS:
        assert PART not in traceback_of(**{argument: text})
        assert PART not in traceback_of(**{argument: [text]})


@pytest.mark.parametrize("name", ["BIND", "SEEDS", "ADVERTISE", "SECRET"])
def test_variable_is_not_shown(name, monkeypatch):
    for text in TEXTS[:-3] if name == "SECRET" else TEXTS:
        monkeypatch.setenv(f"CRDTPUBSUB_{name}", text)
        assert PART not in traceback_of()


def test_login_of_an_endpoint_without_a_scheme_is_not_shown():
    assert PART not in traceback_of(seeds=[f"user:{PART},{PART}@a.example:7400"])


def test_url_or_key_as_the_secret_file_is_not_shown(monkeypatch):
    for text in TEXTS:
        monkeypatch.setenv("CRDTPUBSUB_SECRET_FILE", text)
        assert PART not in traceback_of()


@pytest.mark.parametrize("name", ["CLUSTER", "NAME", "BIND", "SEEDS", "BROKER", "STATE_DIR"])
def test_rest_of_a_file_with_bare_carriage_returns_is_not_shown(name, monkeypatch):
    monkeypatch.setenv(f"CRDTPUBSUB_{name}", f"shop # ours\rDATABASE_LOGIN={PART}\r")
    text = traceback_of()
    assert f"CRDTPUBSUB_{name} has several lines" in text
    assert PART not in text


@pytest.mark.slow
@pytest.mark.parametrize("option", [[], ["--seed"], ["--bind"], ["--timeout"]], ids=str)
def test_option_of_a_command_is_not_shown(option, tmp_path):
    for text in (TEXTS[6], f"amqp://user:{PART}@a.example", KEY):
        done = run(str(tmp_path), "peers", *option, text)
        assert done.returncode == 2
        assert PART not in done.stderr


@pytest.mark.parametrize("text", ["tcp://a.example:7400", "ipc://@name", "ann@a.example", "f" * 32])
def test_other_values_are_shown(text):
    assert short_repr(text) == repr(text)


@pytest.mark.parametrize(
    ("secret", "expected"),
    [
        ("", "at least 16"),
        ("f1fteen-letters", "at least 16"),
        ([SECRET, "f1fteen-letters"], "number 2, must have at least 16"),
        (SECRET + "\n", "whitespace"),
        (" " + SECRET, "whitespace"),
        (SECRET + "\ud800", "surrogate"),
        (SECRET.encode(), "not bytes"),
        (16, "not int"),
        ([], "1 to 8"),
        ([SECRET] * 9, "1 to 8"),
        ([SECRET, SECRET.encode()], "number 2, must be a str, not bytes"),
        ({SECRET: 1}, "not dict"),
    ],
)
def test_secret_that_cannot_be_used_is_refused_and_not_shown(secret, expected):
    with pytest.raises(ConfigError, match=expected) as caught:
        Node(secret=secret)
    whole = "".join(traceback.format_exception(caught.value))
    for part in (SECRET, "f1fteen-letters", "tr0ub4dor", "\\ud800"):
        assert part not in whole
