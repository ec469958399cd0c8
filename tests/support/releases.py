"""The code of earlier releases, from the history of this repository."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def unpack_release(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    packed = subprocess.run(
        ["git", "archive", commit, "crdtpubsub"], cwd=ROOT, check=False, capture_output=True
    )
    if packed.returncode:
        pytest.skip("the history of this repository is not here")
    place = tmp_path_factory.mktemp("released")
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(place, filter="data")
    return place
