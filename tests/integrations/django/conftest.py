"""Each test has a cluster and a channel layer of its own."""

import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

pytest.importorskip("channels", reason="channels is not installed: pip install -e '.[dev]'")


import django
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from django.test import override_settings

from crdtpubsub._runtime.clients import message as message_module
from crdtpubsub._runtime.io import loop_receiver
from crdtpubsub.django import PubSubChannelLayer, inbox, listings, local

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.integrations.django.settings")


@pytest.fixture(autouse=True)
def _cluster(crdtpubsub_cluster: None) -> None:
    """Use the fixture that users have."""


@pytest.fixture(params=["ChannelLayer", "PubSubChannelLayer"])
def backend(request, monkeypatch):
    """Run a test with each layer. In the test's own process, both have the same limits."""
    assert settings.SECRET_KEY  # loads the settings, before the variable or the override is set
    monkeypatch.setenv("TEST_LAYER", request.param)
    layer = {"BACKEND": f"crdtpubsub.django.{request.param}"}
    monkeypatch.setattr(PubSubChannelLayer, "_default_capacity", 100)
    monkeypatch.setattr(PubSubChannelLayer, "_default_expiry_s", 60)
    with override_settings(CHANNEL_LAYERS={"default": layer}):
        yield request.param


@pytest.fixture
def ann(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A user in a new database."""
    django.setup()
    monkeypatch.setitem(connections.settings["default"], "NAME", str(tmp_path / "users.sqlite3"))
    call_command("migrate", verbosity=0)
    yield django.contrib.auth.get_user_model().objects.create_user("ann")
    connections.close_all()


@pytest.fixture
def later(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that sets the clock of the layer ahead by some seconds."""

    def pass_by(seconds: float) -> None:
        for module in (inbox, listings, local, message_module):
            monkeypatch.setattr(module, "monotonic", lambda: monotonic() + seconds)

    return pass_by


@pytest.fixture
def _only_io_threads_receive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the test's event loop from answering for a node whose I/O thread is busy."""
    monkeypatch.setattr(loop_receiver, "SHORT_READS_MIN", sys.maxsize)
