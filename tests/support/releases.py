"""The code of earlier releases, from the history of this repository."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASES_0_1 = ("87ef7b9", "a6a80e1")
RELEASE_0_8 = "9f8aec65"
RELEASES_WITH_LASTING = ("14ebc1be", RELEASE_0_8)
"""Since 0.7.0."""
RELEASES_WITH_BROKERS = ("9c7f0c5", "e21020d", "49b750c2", "1872e0c0", *RELEASES_WITH_LASTING)
"""Since 0.3.0."""
RELEASES = (*RELEASES_0_1, "c2cf8e1", *RELEASES_WITH_BROKERS)

EACH_RELEASE = tuple(
    pytest.param(commit, marks=() if commit == RELEASES[-1] else pytest.mark.slow)
    for commit in RELEASES
)
"""`RELEASES` for `parametrize`. All but the last are marked `slow`."""

_RACY_CHECKS = {
    "9c7f0c5": ("awaited",),
    "e21020d": ("is_learning", "_names_of"),
    "49b750c2": ("is_learning",),
    "1872e0c0": ("is_learning",),
}
"""The methods of `Runtime` that decide without the lock whether a call must wait for members.

In the instant when a peer is admitted, they say no, so under load a script's first keyed job or
request finds no member. No peer can prevent that, so the tests run these methods under the lock.
"""

_LOCKED_CHECK = """
def _locked(self, *arguments, _check=Runtime.{method}, **options):
    self.status.check()
    with self.core.lock:
        return _check(self, *arguments, **options)
Runtime.{method} = _locked
"""


def unpack_release(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the package of a release. Do not write into it.

    All tests and xdist workers of a run share it, so that Python compiles each module once.
    """
    base = tmp_path_factory.getbasetemp()
    shared = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / f"release-{commit}"
    if shared.exists():
        return shared
    place = tmp_path_factory.mktemp("unpacking")
    extract(commit, place, "crdtpubsub")
    if commit == "87ef7b9":  # it sets a socket option that makes libzmq abort at random
        with (place / "crdtpubsub/transport/security.py").open("a") as source:
            source.write("NullSecurity.prepare_outbound = lambda *_: None  # no ZAP domain\n")
    for method in _RACY_CHECKS.get(commit, ()):
        with (place / "crdtpubsub/runtime/runtime.py").open("a") as source:
            source.write(_LOCKED_CHECK.format(method=method))
    try:
        place.rename(shared)
    except OSError:
        if not shared.exists():  # otherwise another worker was faster
            raise
    return shared


def extract(commit: str, place: Path, *paths: str) -> None:
    """Write these paths of a commit, or all, into `place`. Skip the test without that commit."""
    no_history = "the history of this repository is not here"
    if not (ROOT / ".git").exists():  # git would search the directories above
        pytest.skip(no_history)
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    packed = subprocess.run(
        ["git", "archive", "--format=zip", "-0", commit, *paths],
        cwd=ROOT,
        check=False,
        capture_output=True,
    )
    if packed.returncode:  # a shallow clone
        pytest.skip(no_history)
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        archive.extractall(place)
