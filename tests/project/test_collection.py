"""With only the `test` extra, each test file is collected or skipped."""

import os
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from importlib.metadata import distribution
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement

from tests.support.systems import needs_unix

ROOT: Final = Path(__file__).resolve().parents[2]


def link_packages(requirements: Iterable[str], directory: Path) -> None:
    """Link these installed packages and their dependencies into `directory`."""
    for requirement in map(Requirement, requirements):
        if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
            continue
        package = distribution(requirement.name)
        for name in {file.parts[0] for file in package.files}:
            if not (directory / name).exists():
                (directory / name).symlink_to(package.locate_file(name))
        link_packages(package.requires or (), directory)


@pytest.mark.slow
@needs_unix("symbolic links")
def test_extra_test_suffices_to_collect_all_files(tmp_path: Path) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    link_packages([*project["dependencies"], *project["optional-dependencies"]["test"]], tmp_path)
    ran = subprocess.run(
        [sys.executable, "-S", "-m", "pytest", "--collect-only", "-qq"],  # -S: no site-packages
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        check=False,
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "websockets is not installed" in ran.stdout, "other extras were importable"
    assert "tests/cli/test_top.py" in ran.stdout, "a helper has skipped a file that needs no extra"
