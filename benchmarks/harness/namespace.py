"""A private network namespace, whose traffic is all ours."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from benchmarks.harness.output import log

VARIABLE = "PEERS_NAMESPACE"


def enter_namespace() -> None:
    """Restart in a private network namespace, if possible."""
    if os.environ.get(VARIABLE) is not None:
        return
    unshare = shutil.which("unshare", path=os.environ.get("PATH", "") + ":/usr/bin")
    up = "ip link set lo up"
    if unshare and shutil.which("ip"):
        for flags in (["--net"], ["--net", "--map-root-user"]):
            inside = [unshare, *flags, "sh", "-c"]
            tried = subprocess.run([*inside, up], capture_output=True, check=False)
            if tried.returncode == 0:
                os.environ[VARIABLE] = "1"
                again = [sys.executable, *sys.orig_argv[1:]]
                os.execv(unshare, [*inside, f'{up} && exec "$@"', "sh", *again])
    os.environ[VARIABLE] = "0"
    log("no private network namespace: bytes on the wire are not counted")


def in_namespace() -> bool:
    return os.environ.get(VARIABLE) == "1"


def wire_bytes() -> int:
    """Return the bytes on all interfaces of this network namespace, including headers."""
    total = 0
    for line in Path("/proc/net/dev").read_text(encoding="ascii").splitlines()[2:]:
        _, _, numbers = line.partition(":")
        total += int(numbers.split()[8])
    return total
