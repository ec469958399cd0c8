"""The integrations with other versions of frameworks, and with eager tasks."""

import os
import subprocess
import sys
import tomllib
import venv
from pathlib import Path
from typing import Final

import pytest

from tests.support.coroutines import EAGER
from tests.support.network import in_machine_network
from tests.support.processes.cluster import ROOT

HERE: Final = Path(__file__).parent
EXTRAS: Final = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"][
    "optional-dependencies"
]
OLDEST: Final = dict(x.split(">=") for x in (*EXTRAS["django"], *EXTRAS["socketio"]))
TOOLS: Final = (
    *("pytest", "pytest-timeout", "pytest-xdist", "hypothesis"),
    *("aiohttp", "daphne", "gevent", "gunicorn", "uvicorn", "websockets", "werkzeug"),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "package", "older"),
    [
        ("from crdtpubsub.django import ChannelLayer", "channels", "3.0.5"),
        ("import crdtpubsub.socketio", "python-socketio", "5.9.0"),
    ],
)
def test_import_names_the_oldest_version(statement, package, older, tmp_path):
    pytest.importorskip(package.removeprefix("python-"))
    metadata = tmp_path / f"{package.replace('-', '_')}-{older}.dist-info/METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: {package}\nVersion: {older}\n", "utf-8")
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (tmp_path, ROOT)))}
    ran = subprocess.run(
        [sys.executable, "-c", statement], env=environ, capture_output=True, text=True, check=False
    )
    assert f"needs {package} {OLDEST[package]} or later, got {older}" in ran.stderr


def installs_packages(test):
    """Mark a test that builds an environment of its own."""
    for mark in pytest.mark.net, pytest.mark.timeout(900), pytest.mark.outside, pytest.mark.nightly:
        test = mark(test)
    return test


def run_daily_tests(prefix, packages, tests, **environ):
    """Install packages for the Python in `prefix`, and run tests of the integrations with it."""
    python = str(prefix / "bin/python")
    pip = [sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-compile"]
    with in_machine_network():
        subprocess.run([*pip, "-e", ROOT, *packages, *TOOLS], check=True)
    ran = subprocess.run(
        [python, "-m", "pytest", "-q", "--tb=short", *[str(HERE / x) for x in tests]],
        cwd=ROOT,
        env={**os.environ, "HYPOTHESIS_PROFILE": "ci", **environ},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr


@installs_packages
def test_integrations_pass_with_the_oldest_frameworks(tmp_path):
    venv.create(tmp_path, symlinks=True)
    pins = [f"{name}=={oldest}.*" for name, oldest in OLDEST.items()]
    fork = "fastapi-websocket-pubsub"  # installs a fork of broadcaster
    run_daily_tests(tmp_path, [*pins, fork], ["django", "socketio", "test_broadcaster.py"])


@installs_packages
def test_integrations_pass_with_eager_tasks(tmp_path):
    venv.create(tmp_path / "venv", symlinks=True)
    packages = ["broadcaster", "channels", "fastapi", "itsdangerous", "python-socketio", "quart"]
    tests = ["asgi", "django", "socketio", "test_broadcaster.py"]
    run_daily_tests(tmp_path / "venv", packages, tests, **{EAGER: "1"})


@installs_packages
def test_hosts_pass_with_rq_2(tmp_path):
    venv.create(tmp_path, symlinks=True)
    run_daily_tests(tmp_path, ["rq==2.*", "channels", "python-socketio"], ["test_rq.py"])
