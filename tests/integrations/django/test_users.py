"""The user of a web socket, by the session that a view has begun."""

import asyncio
import subprocess
import sys

import django
import pytest
from django.test import Client, override_settings

from crdtpubsub import ConfigError
from crdtpubsub.django import get_user


def user_of(cookie):
    """The name of the user whose browser sends that, or ''."""
    scope = {"type": "websocket", "headers": [(b"host", b"x"), (b"cookie", cookie.encode())]}
    return str(asyncio.run(get_user(scope)))


def test_session_of_a_view_identifies_the_user(ann):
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


def test_app_must_be_installed():
    django.setup()
    with override_settings(INSTALLED_APPS=[]), pytest.raises(ConfigError, match="INSTALLED_APPS"):
        user_of("")


@pytest.mark.slow
def test_channels_is_not_needed():
    program = "import sys, crdtpubsub.django; print('channels' in sys.modules)"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert ran.stdout.strip() == b"False"
