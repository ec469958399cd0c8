"""Each test has a cluster and a channel layer of its own."""

from __future__ import annotations

import os

import pytest

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.integrations.django.settings")


@pytest.fixture(autouse=True)
def _cluster(crdtpubsub_cluster: None) -> None:
    """Use the fixture that users have."""
