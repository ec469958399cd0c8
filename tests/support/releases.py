"""The files of the last release, from the history of this repository."""

import io
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASE = "0337336c"
"""The commit of release 0.10.0."""


def extract(place: Path, *paths: str) -> Path:
    """Write these paths of the release into `place`. Skip the test without its commit."""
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
    return place
