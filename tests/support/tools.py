"""Programs that some tests need, and the one way to skip a test that lacks one.

`pytest --require-tools` fails instead, so that a machine that should have all of them does not
pass by skipping. `.ci/run` installs them, and asks for it.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.support.network import in_machine_network

MISSING: Final = ("is not installed", "could not import", "no container starts here")
"""How the reason of a skip names something that is missing. `importorskip` uses the second."""

PACKAGES: Final = {
    "curl": "apt-get install curl",
    "faketime": "apt-get install faketime",
    "fsfreeze": "apt-get install util-linux",
    "ip": "apt-get install iproute2",
    "mkfs.ext4": "apt-get install e2fsprogs",
    "mount": "apt-get install mount",
    "nats-server": "apt-get install nats-server",
    "nft": "apt-get install nftables",
    "nginx": "apt-get download nginx, dpkg -x it, and put its usr/sbin on PATH",
    "openssl": "apt-get install openssl",
    "redis-server": "apt-get install redis-server",
    "promtool": "apt-get download prometheus, dpkg -x it, and put its usr/bin on PATH",
    "ss": "apt-get install iproute2",
    "tini": "apt-get install tini",
    "unshare": "apt-get install util-linux",
    "wine": "apt-get install wine wine64",
}


def search_system_directories() -> None:
    """Append to PATH where Debian installs `nats-server` and `nft`. Only root's PATH has these."""
    searched = os.get_exec_path()
    more = [x for x in ("/usr/local/sbin", "/usr/sbin") if x not in searched and Path(x).is_dir()]
    os.environ["PATH"] = os.pathsep.join([*searched, *more])


def missing(*tools: str) -> str | None:
    """Return a reason to skip if any of these programs is missing, otherwise None."""
    for tool in tools:
        if shutil.which(tool) is None:
            return f"{tool} is not installed: {PACKAGES[tool]}"
    return None


def require_micromamba(purpose: str) -> None:
    """Skip the test if micromamba is missing.

    Debian has no micromamba for `.ci/run` to install, so `--require-tools` accepts this skip.
    """
    if shutil.which("micromamba") is None:
        pytest.skip(f"micromamba is missing, which would fetch {purpose} from conda-forge")


def is_on_conda_forge(*arguments: str) -> bool:
    require_micromamba(arguments[-1])
    search = ["micromamba", "search", "--json", "--override-channels", "-c", "conda-forge"]
    with in_machine_network():
        found = subprocess.run([*search, *arguments], stdout=subprocess.PIPE, check=False)
    return bool(json.loads(found.stdout)["result"]["pkgs"])


def install_from_conda_forge(directory: Path, *arguments: str) -> None:
    """Install packages in `directory`, or skip the test if micromamba is missing."""
    require_micromamba(arguments[-1])
    create = ["micromamba", "create", "-yq", "-p", directory, "--override-channels"]
    with in_machine_network():
        subprocess.run([*create, "-c", "conda-forge", *arguments], check=True)
