"""The programs of docs/guide/django.md."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.project.test_docs import programs

pytestmark = pytest.mark.net


def test_the_test_of_the_page_passes(tmp_path: Path) -> None:
    name = "test_chat.py"
    (tmp_path / name).write_text(programs("docs/guide/django.md")[name], "utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", name]
    environ = {key: text for key, text in os.environ.items() if key != "DJANGO_SETTINGS_MODULE"}
    subprocess.run(command, cwd=tmp_path, env=environ, check=True, timeout=60)
