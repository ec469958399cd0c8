"""The code of earlier releases, from the history of this repository."""

from __future__ import annotations

import io
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASES_0_1 = ("87ef7b9", "a6a80e1")
RELEASES_WITH_BROKERS = ("9c7f0c5",)
RELEASES = (*RELEASES_0_1, "c2cf8e1", *RELEASES_WITH_BROKERS)


def unpack_release(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    packed = subprocess.run(
        ["git", "archive", "--format=zip", "-0", commit, "crdtpubsub"],
        cwd=ROOT,
        check=False,
        capture_output=True,
    )
    if packed.returncode:
        pytest.skip("the history of this repository is not here")
    place = tmp_path_factory.mktemp("released")
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        archive.extractall(place)
    if commit == "87ef7b9":  # it sets a socket option that makes libzmq abort at random
        with (place / "crdtpubsub/transport/security.py").open("a") as source:
            source.write("NullSecurity.prepare_outbound = lambda *_: None  # no ZAP domain\n")
    return place
