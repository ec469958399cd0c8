"""A stand-in for the image `python:X-slim`, so that the tests need no image registry.

It is the machine's release of Debian, with systemd and conda-forge's Python. Its apt and pip
install from directories in the image, so that the Dockerfile builds unchanged without a network.
"""

import hashlib
import platform
import shutil
import subprocess
import tomllib

import pytest

from tests.project.pages import ROOT
from tests.support import tools
from tests.support.network import in_machine_network

PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def build_base_image(home, python_version):
    """Return the archive of its files."""
    system = platform.freedesktop_os_release()
    if system["ID"] != "debian" or shutil.which("debootstrap") is None:
        pytest.skip("the base image needs Debian and debootstrap")
    python = home / "python"
    tools.install_from_conda_forge(python, "--always-copy", "pip", f"python={python_version}")
    root = home / "base"
    with in_machine_network():
        install_debian(root, system["VERSION_CODENAME"])
        offer_tini(root)
        offer_wheels(root, python)

    shutil.rmtree(root / "usr/local")
    python.rename(root / "usr/local")
    (root / "usr/local/bin/pip").write_text('#!/bin/sh\nexec python -m pip "$@"\n')
    archive = home / "base.tar"
    output("tar", "-C", root, "--exclude=./var/cache/apt/*", "-cf", archive, ".")
    return archive


def install_debian(root, release):
    mirrors = output("apt-get", "indextargets", "--format", "$(REPO_URI)", f"Codename: {release}")
    assert mirrors, "apt has no package lists: run apt-get update"
    mirror = mirrors.split()[0]
    options = ["--variant=minbase", "--include=systemd,dbus"]
    output("unshare", "--mount", "debootstrap", *options, release, root, mirror)


def offer_tini(root):
    directory = root / "debs"
    directory.mkdir()
    output("apt-get", "download", "-qq", "tini", cwd=directory)
    (package,) = directory.iterdir()
    content = package.read_bytes()
    (directory / "Packages").write_text(
        output("dpkg-deb", "--field", package)
        + f"Filename: {package.name}\nSize: {len(content)}\n"
        + f"SHA256: {hashlib.sha256(content).hexdigest()}\n"
    )
    (root / "etc/apt/sources.list").write_text("deb [trusted=yes] file:/debs ./\n")


def offer_wheels(root, python):
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    extras = settings["project"]["optional-dependencies"]
    needed = [
        *settings["build-system"]["requires"],
        *settings["project"]["dependencies"],
        *[package for extra in ("nats", "redis") for package in extras[extra]],
    ]
    output(python / "bin/python", "-m", "pip", "wheel", "-w", root / "wheels", *needed)
    (root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")


def output(*command, cwd=None):
    ran = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, f"{command}:\n{ran.stdout}{ran.stderr}"
    return ran.stdout
