"""A benchmark that runs as a command stays out of the user's own cluster."""

import os
from unittest.mock import patch

import pytest

from benchmarks.harness.command import run_command
from crdtpubsub import Node
from tests.cli.helpers import UNUSABLE_SETTINGS


def test_benchmark_ignores_the_settings_in_the_environment():
    def main():
        Node()

    with patch.dict(os.environ, UNUSABLE_SETTINGS), pytest.raises(SystemExit) as ended:
        run_command(main)
    assert ended.value.code is None
