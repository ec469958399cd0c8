"""Fixtures of the commands' tests."""

import os

import pytest

from crdtpubsub._util import system


@pytest.fixture(autouse=True)
def world(_world_of_its_own, monkeypatch):
    """Return the directory in which the nodes and commands of this test find each other."""
    for name in ("SEEDS", "BIND", "ADVERTISE", "NAME", "CLUSTER", "SECRET", "BROKER"):
        monkeypatch.delenv(f"CRDTPUBSUB_{name}", raising=False)
    return os.environ[system.RUNTIME_VARIABLE]
