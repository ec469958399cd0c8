"""The checks for other systems that need no such system: types, layout and the workflow."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.parts import PARTS
from tests.support.releases import ROOT
from tests.support.tools import install_from_conda_forge

WORKFLOWS = ROOT / ".github" / "workflows"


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


def linux_job(workflow: str):
    text = (WORKFLOWS / workflow).read_text("utf-8")
    return pytest.importorskip("yaml").safe_load(text)["jobs"]["linux"]


@pytest.mark.parametrize("workflow", ["tests.yml", "nightly.yml"])
def test_workflow_runs_where_the_test_tools_are_installed(workflow: str) -> None:
    """`.ci/run` installs them only as root on Debian. Elsewhere their tests would be skipped."""
    job = linux_job(workflow)
    assert job["steps"][-1]["run"].split()[0] == ".ci/run"
    assert re.fullmatch(r"python:.+-(bookworm|trixie)", job["container"]["image"])
    assert "--privileged" in job["container"]["options"].split()


def test_each_nightly_part_is_a_job_that_no_other_can_cancel() -> None:
    assert linux_job("nightly.yml")["strategy"] == {
        "fail-fast": False,
        "matrix": {"part": [*PARTS]},
    }


@pytest.mark.nightly
@pytest.mark.outside
def test_workflow_passes_actionlint(tmp_path: Path) -> None:
    install_from_conda_forge(tmp_path / "tools", "actionlint")
    ran = subprocess.run(
        [tmp_path / "tools" / "bin" / "actionlint", *WORKFLOWS.iterdir()],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
