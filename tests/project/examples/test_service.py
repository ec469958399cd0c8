"""The service of docs/deployment.md ends by SIGTERM, and has drained."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.project.test_docs import programs


@pytest.mark.net
def test_service_example_drains_on_sigterm(tmp_path: Path) -> None:
    program = tmp_path / "service.py"
    program.write_text(programs("docs/deployment.md")[program.name], "utf-8")
    with subprocess.Popen([sys.executable, program], stdout=subprocess.PIPE) as service:
        assert service.stdout is not None
        assert service.stdout.readline().startswith(b"running as")
        service.send_signal(signal.SIGTERM)
        assert service.wait(60) == 0
