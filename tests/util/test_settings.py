"""Every setting that names a path reads it by the same rules."""

import tempfile
from pathlib import Path

import pytest

from crdtpubsub import ConfigError, SyncNode
from crdtpubsub._api.environment import read_environment
from crdtpubsub._api.secret_reader import read_secret_file
from crdtpubsub._api.validation import read_bind, read_state_dir
from crdtpubsub._transport.broker.urls import FILE_OPTIONS, read_broker
from crdtpubsub._transport.discovery.local import RUNTIME_DIR
from crdtpubsub._transport.discovery.seeds import rendezvous
from crdtpubsub._util import system
from tests.support.systems import needs_unix

pytestmark = needs_unix("HOME, ipc:// and quotes in the name of a file")

KEY = "ab" * 32
FORMS = (
    "HOME/x", "~/x", '"HOME/x"', "'~/x'", " ~/x ", '"HOME/x"\r\n', "\ufeff~/x", "“~/x”",
    "${HOME}/x", "$HOME/x", '"~/x" # a comment',
)  # fmt: skip


@pytest.fixture
def home(monkeypatch):
    """A home directory, short enough for sockets. The working directory is another one."""
    with tempfile.TemporaryDirectory(dir=system.SHORT_TMP) as name:
        home = Path(name).resolve()
        (home / "cwd").mkdir()
        monkeypatch.setenv("HOME", str(home))
        with monkeypatch.context() as patch:
            patch.chdir(home / "cwd")
            yield home


def from_variable(name, text):
    return read_environment({f"CRDTPUBSUB_{name}": text})


def broker_option(option, text):
    escaped = "".join(f"%{byte:02X}" for byte in text.encode())
    (url,) = read_broker(f"tls://localhost?ssl_certfile=c&{option}={escaped}")
    return url.options[option]


@pytest.mark.parametrize("form", FORMS)
def test_each_setting_reads_each_form_of_a_path(form, home, monkeypatch):
    text, path = form if "$" in form else form.replace("HOME", str(home)), home / "x"
    assert read_state_dir(from_variable("STATE_DIR", text)["state_dir"]) == path

    path.write_text(KEY)
    assert from_variable("SECRET_FILE", text) == {"secret": (KEY,)}
    assert read_secret_file(text, "--secret-file") == (KEY,)
    for option in (*FILE_OPTIONS, "ssl_ca_path"):
        assert broker_option(option, text) == str(path)

    path.unlink()
    path.mkdir()
    monkeypatch.setenv(RUNTIME_DIR, text)
    assert rendezvous("shop").base == path / "crdtpubsub"
    monkeypatch.setattr(system, "HAS_IPC", False)  # as on Windows
    assert rendezvous("shop").base == path / "crdtpubsub"


def test_argument_expands_only_the_home_directory(home):
    assert read_state_dir("~/x") == read_state_dir(Path("~/x")) == home / "x"
    for name in ('"x"', "x ", "$HOME", "a # b"):
        assert read_state_dir(name) == home / "cwd" / name
    assert read_bind("ipc://~x") == "ipc://~x"


def test_django_worker_reads_a_quoted_advertised_address(monkeypatch):
    pytest.importorskip("channels")
    from crdtpubsub.django.ports import with_port_range  # noqa: PLC0415

    monkeypatch.setenv("CRDTPUBSUB_ADVERTISE", '"tcp://web:7400"')
    assert with_port_range({}, "tcp://*:7400")["advertise"] == "tcp://web:*"


# ---------------------------------------------------------------- errors


@pytest.mark.net
@pytest.mark.parametrize("name", ["RUNTIME_DIR", "SECRET_FILE", "STATE_DIR"])
@pytest.mark.parametrize("path", ["${NOT_SET}/x", "$NOT_SET", "~no-such-user/x"])
def test_path_that_cannot_be_expanded_is_an_error(name, path, home, monkeypatch, recwarn):
    monkeypatch.setenv(f"CRDTPUBSUB_{name}", path)
    with pytest.raises(ConfigError, match=f"CRDTPUBSUB_{name}"), SyncNode.from_env():
        pass
    assert not any(Path().iterdir())


def test_error_does_not_show_a_variable_that_was_given_as_a_path(home, monkeypatch):
    monkeypatch.setenv("PASSWORD", "hunter.2")
    with pytest.raises(ConfigError, match=r"SECRET_FILE \$PASSWORD cannot be read"):
        from_variable("SECRET_FILE", "$PASSWORD")
    assert broker_option("password_file", "$PASSWORD") == "$PASSWORD"


@pytest.mark.parametrize("path", ["~\0/x", "${\ud800}"])
def test_text_that_is_no_path_is_a_config_error(path):
    with pytest.raises(ConfigError, match="cannot be read"):
        read_secret_file(path, "--secret-file")
