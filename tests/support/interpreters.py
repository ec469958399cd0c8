"""Virtual environments with the project, on other interpreters. Uses only the standard library.

`python -m tests.support.interpreters DIRECTORY` creates one for `.ci/run`, which has installed
nothing yet. With `--newest`, its interpreter comes from conda-forge.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
OLDEST: Final = (3, 11)


def _run(*command: str | Path) -> None:
    words = [str(word) for word in command]
    print("$", shlex.join(words), flush=True)
    subprocess.run(words, check=True)


def from_conda_forge(directory: Path, *arguments: str) -> None:
    """Install packages of conda-forge in `directory`. Needs micromamba."""
    create = ["micromamba", "create", "-yq", "-p", str(directory), "--override-channels"]
    _run(*create, "-c", "conda-forge", *arguments)


def install_project(python: Path, venv: Path, extras: str) -> Path:
    """Create a virtual environment with the project and these extras; return its interpreter."""
    _run(python, "-m", "venv", "--clear", venv)
    pip, target = venv / "bin/pip", f"{ROOT}[{extras}]"
    try:  # uv is five times as fast as pip, but it ignores pip's index settings
        _run(pip, "install", "-q", "uv")
        # Copies, not links into uv's cache: `.ci/run` changes the owner of these files.
        uv = [venv / "bin/uv", "pip", "install", "-q", "--link-mode=copy"]
        _run(*uv, "--python", venv, "-e", target)
    except subprocess.CalledProcessError:
        _run(pip, "install", "-q", "--no-compile", "-e", target)
    return venv / "bin/python"


def install_on_newest(venv: Path, extras: str) -> Path:
    """Do `install_project` with conda-forge's newest stable Python on which the extras install."""
    wanted = "python"
    while True:
        prefix = venv.with_name(f"{venv.name}-{wanted.replace('<', '-before-')}")
        from_conda_forge(prefix, wanted)
        python = prefix / "bin/python"
        try:
            return install_project(python, venv, extras)
        except subprocess.CalledProcessError:
            major, minor = _version_of(python)
            if (major, minor) <= OLDEST:
                raise
        print(f"[{extras}] does not install on Python {major}.{minor}: trying an older one")
        wanted = f"python<{major}.{minor}"


def _version_of(python: Path) -> tuple[int, int]:
    program = "import sys; print(*sys.version_info[:2])"
    major, minor = subprocess.check_output([python, "-c", program]).split()
    return int(major), int(minor)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venv", type=Path)
    parser.add_argument("--extras", default="dev")
    parser.add_argument("--newest", action="store_true")
    options = parser.parse_args()
    if options.newest:
        install_on_newest(options.venv, options.extras)
    else:
        install_project(Path(sys.executable), options.venv, options.extras)


if __name__ == "__main__":
    main()
