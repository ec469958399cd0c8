"""Each test has a cluster and a channel layer of its own."""

import os
import sys
from collections.abc import Callable
from contextlib import contextmanager
from time import monotonic
from unittest.mock import patch

import pytest

pytest.importorskip("channels", reason="channels is not installed: pip install -e '.[dev]'")


import django
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from django.test import override_settings

from crdtpubsub._runtime.clients import message as message_module
from crdtpubsub._runtime.io import loop_receiver
from crdtpubsub.django import inbox, listings, local
from tests.integrations.django.helpers import MAINTENANCE

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.integrations.django.settings")


@pytest.fixture(autouse=True)
def _cluster(crdtpubsub_cluster: None) -> None:
    """Use the fixture that users have."""


@pytest.fixture(autouse=True)
def backend(request, monkeypatch):
    """The name of the layer under test, also in the test's processes: see `both_layers`."""
    name = getattr(request, "param", "ChannelLayer")
    assert settings.SECRET_KEY  # loads the settings, before the variable or the override is set
    monkeypatch.setenv("TEST_LAYER", name)
    with override_settings(CHANNEL_LAYERS={"default": {"BACKEND": f"crdtpubsub.django.{name}"}}):
        yield name


@pytest.fixture(autouse=True)
def _maintenance_on_demand(monkeypatch):
    monkeypatch.setattr(local, "sleep", MAINTENANCE.sleep)
    yield
    MAINTENANCE.wake()  # so that its threads notice the end of their nodes


@contextmanager
def database_at(path):
    django.setup()
    with patch.dict(connections.settings["default"], NAME=str(path)):
        yield
        connections.close_all()


@pytest.fixture(scope="session")
def empty_database(tmp_path_factory):
    with database_at(path := tmp_path_factory.mktemp("django") / "empty.sqlite3"):
        call_command("migrate", verbosity=0)
    return path


@pytest.fixture
def ann(empty_database, tmp_path):
    """A user in a new database."""
    with database_at(empty_database.copy_into(tmp_path)):
        yield django.contrib.auth.get_user_model().objects.create_user("ann")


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
