"""The user of a web socket, by the session that a view has begun."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import django
import pytest
from django.core.management import call_command
from django.db import connections
from django.test import Client, override_settings

from crdtpubsub.django import get_user


@pytest.fixture
def ann(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A user in a new database."""
    django.setup()
    monkeypatch.setitem(connections.settings["default"], "NAME", str(tmp_path / "users.sqlite3"))
    call_command("migrate", verbosity=0)
    yield django.contrib.auth.get_user_model().objects.create_user("ann")
    connections.close_all()


def user_of(cookie: str) -> str:
    """The name of the user whose browser sends that, or ''."""
    scope = {"type": "websocket", "headers": [(b"host", b"x"), (b"cookie", cookie.encode())]}
    return str(asyncio.run(get_user(scope)))


def test_session_of_a_view_identifies_the_user(ann: Any) -> None:
    nobody = "AnonymousUser"
    browser = Client()
    browser.force_login(ann)
    session = f"sessionid={browser.cookies['sessionid'].value}"
    assert user_of(f"a=b; {session}") == "ann"
    assert user_of("") == user_of("sessionid=of-nobody") == user_of("sessionid") == nobody
    assert str(asyncio.run(get_user({"type": "websocket"}))) == nobody
    with override_settings(
        SECRET_KEY="new", SECRET_KEY_FALLBACKS=[django.conf.settings.SECRET_KEY]
    ):
        assert user_of(session) == user_of(session) == "ann"
    with override_settings(SECRET_KEY="stolen"):
        assert user_of(session) == nobody
    assert user_of(session) == "ann", "nothing was changed for the browser"
    browser.logout()
    assert user_of(session) == nobody


@pytest.mark.slow
def test_channels_is_not_needed() -> None:
    program = "import sys, crdtpubsub.django; print('channels' in sys.modules)"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert ran.stdout.strip() == b"False"
