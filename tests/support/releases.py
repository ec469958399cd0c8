"""The code of the last release, from the history of this repository."""

import io
import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASE = "ef169b84"
"""The commit of release 0.9.0."""


def unpack_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the package of the release. Do not write into it.

    All tests and xdist workers of a run share it, so that Python compiles each module once.
    """
    base = tmp_path_factory.getbasetemp()
    shared = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "release"
    if shared.exists():
        return shared
    place = tmp_path_factory.mktemp("unpacking")
    extract(place, "crdtpubsub")
    try:
        place.rename(shared)
    except OSError:
        if not shared.exists():  # otherwise another worker was faster
            raise
    return shared


def extract(place: Path, *paths: str) -> None:
    """Write these paths of the release, or all, into `place`. Skip the test without its commit."""
    no_history = "the history of this repository is not here"
    if not (ROOT / ".git").exists():  # git would search the directories above
        pytest.skip(no_history)
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    packed = subprocess.run(
        ["git", "archive", "--format=zip", "-0", RELEASE, *paths],
        cwd=ROOT,
        check=False,
        capture_output=True,
    )
    if packed.returncode:  # a shallow clone
        pytest.skip(no_history)
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        archive.extractall(place)
