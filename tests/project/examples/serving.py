"""An example behind a real server."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

WAIT_S: Final = 60.0


@contextmanager
def served(directory: Path, *command: str) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-m", *command], cwd=directory) as server:
        try:
            yield
        finally:
            server.terminate()
            assert server.wait(WAIT_S) in {0, -15}
