"""The checks for other systems that need no such system: types, layout and the workflow."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.releases import ROOT
from tests.support.tools import install_from_conda_forge


def test_only_the_package_system_asks_for_the_platform() -> None:
    asks = re.compile(r"\bsys\.platform\b|\bos\.name\b|\bimport (platform|fcntl|resource|msvcrt)\b")
    found = {x.parent for x in ROOT.glob("crdtpubsub/**/*.py") if asks.search(x.read_text("utf-8"))}
    assert found == {ROOT / "crdtpubsub" / "_util" / "system"}


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("platform", ["win32", "darwin"])
def test_types_are_right_on(platform: str, tmp_path: Path) -> None:
    """Without the benchmarks, which need Linux."""
    options = ["--platform", platform, "--cache-dir", str(tmp_path)]
    ran = subprocess.run(
        [sys.executable, "-m", "mypy", *options, "crdtpubsub", "pytest_crdtpubsub.py", "examples"],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_workflow_runs_where_the_test_tools_are_installed() -> None:
    """`.ci/run` installs them only as root on Debian. Elsewhere their tests would be skipped."""
    workflow = (ROOT / ".github" / "workflows" / "tests.yml").read_text("utf-8")
    job = pytest.importorskip("yaml").safe_load(workflow)["jobs"]["linux"]
    assert job["steps"][-1] == {"run": ".ci/run"}
    assert re.fullmatch(r"python:.+-(bookworm|trixie)", job["container"]["image"])
    assert "--privileged" in job["container"]["options"].split()


@pytest.mark.nightly
@pytest.mark.outside
def test_workflow_passes_actionlint(tmp_path: Path) -> None:
    install_from_conda_forge(tmp_path / "tools", "actionlint")
    ran = subprocess.run(
        [tmp_path / "tools" / "bin" / "actionlint", ROOT / ".github" / "workflows" / "tests.yml"],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
