"""A page is disconnected when its login ends without a signal."""

import asyncio
import threading
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
from django.db import connection
from django.test import override_settings
from django.utils import timezone

from crdtpubsub.asgi import Channels, PushError
from crdtpubsub.django import sessions
from tests.integrations.asgi.direct import Raw
from tests.integrations.django.logins import assert_served, authorize, in_view, log_in
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until

ENGINES = ["db", "cached_db", "cache", "file", "signed_cookies"]


def engine_named(name):
    return override_settings(SESSION_ENGINE=f"django.contrib.sessions.backends.{name}")


@pytest.fixture
def loads(monkeypatch, fresh_throttles):
    """Record the key of each session whose check has succeeded or failed."""
    keys = []
    load = sessions.load

    async def record(key):
        try:
            return await load(key)
        finally:
            keys.append(key)

    monkeypatch.setattr(sessions, "load", record)
    monkeypatch.setattr(sessions, "EXPIRY_MARGIN_S", 0.05)
    return keys


@pytest.fixture
def _frequent_checks(monkeypatch):
    monkeypatch.setattr(sessions, "CHECK_S", 0.04)


@asynccontextmanager
async def joined(request, sockets):
    page = Raw(sockets, headers={"cookie": f"sessionid={request.session.session_key}"})
    async with page:
        await page.join("room")
        yield page


async def several_checks(loads):
    count = len(loads)
    await until(lambda: len(loads) >= count + 3)


def expire_in(request, seconds):
    request.session.set_expiry(timezone.now() + timedelta(seconds=seconds))
    request.session.save()


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def break_database():
    execute("ALTER TABLE django_session RENAME TO lost")


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["cached_db", "file"])  # with a row, and without one
@async_test
async def test_expiry_disconnects_only_that_session(ann, engine, tmp_path):
    with engine_named(engine), override_settings(SESSION_FILE_PATH=str(tmp_path)):
        laptop = await in_view(log_in, ann)
        phone = await in_view(log_in, ann)
        sockets = Channels(authorize)
        async with joined(phone, sockets) as other:
            await in_view(expire_in, laptop, 3)
            async with joined(laptop, sockets) as page:
                await until(lambda: page.close_code == 3000)
            await assert_served(other, sockets)


@pytest.mark.parametrize(
    "sql",
    [
        "DELETE FROM django_session",
        "UPDATE django_session SET expire_date = '2000-01-01'",
        "UPDATE auth_user SET is_active = 0",
        "UPDATE auth_user SET password = 'new'",
        "DELETE FROM auth_user",
    ],
)
@pytest.mark.usefixtures("_frequent_checks")
@async_test
async def test_change_without_a_signal_disconnects_at_the_next_check(ann, sql):
    request = await in_view(log_in, ann)
    sockets = Channels(authorize)
    async with joined(request, sockets) as page:
        await in_view(execute, sql)
        await until(lambda: page.close_code == 3000)
    with pytest.raises(PushError, match="unauthorized"):
        async with joined(request, sockets):
            pass


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.usefixtures("_frequent_checks")
@async_test
async def test_valid_session_is_checked_until_its_page_closes(ann, engine, loads, tmp_path):
    with engine_named(engine), override_settings(SESSION_FILE_PATH=str(tmp_path)):
        sockets = Channels(authorize)
        tasks = asyncio.all_tasks()
        async with joined(await in_view(log_in, ann), sockets) as page:
            await several_checks(loads)
            await assert_served(page, sockets)
        await until(lambda: asyncio.all_tasks() <= tasks)


@pytest.mark.usefixtures("_frequent_checks")
@async_test
async def test_page_survives_a_short_failure_of_the_database(ann, loads, caplog):
    request = await in_view(log_in, ann)
    sockets = Channels(authorize)
    async with joined(request, sockets) as page:
        await in_view(break_database)
        await several_checks(loads)
        await in_view(execute, "ALTER TABLE lost RENAME TO django_session")
        await several_checks(loads)
        await assert_served(page, sockets)
    assert caplog.text.count("cannot check the session of a connected page: OperationalError") == 1
    assert request.session.session_key not in caplog.text


@pytest.mark.usefixtures("_frequent_checks", "loads")
@async_test
async def test_long_failure_of_the_database_disconnects(ann, monkeypatch):
    monkeypatch.setattr(sessions, "UNCHECKED_S", 0.2)
    async with joined(await in_view(log_in, ann), Channels(authorize)) as page:
        await in_view(break_database)
        await until(lambda: page.close_code == 3000)


@pytest.mark.usefixtures("loads")
@async_test
async def test_failure_of_the_database_does_not_outlast_the_expiry(ann):
    request = await in_view(log_in, ann)
    await in_view(break_database)
    expires_at = timezone.now().timestamp() + 0.05
    async with asyncio.timeout(WAIT_S):
        await sessions.wait_for_end(request.session.session_key, expires_at)


@pytest.mark.usefixtures("_frequent_checks", "loads")
@async_test
async def test_database_that_hangs_disconnects(ann, monkeypatch):
    monkeypatch.setattr(sessions, "UNCHECKED_S", 0.2)
    monkeypatch.setattr(sessions, "ANSWER_S", 0.05)
    released = threading.Event()
    async with joined(await in_view(log_in, ann), Channels(authorize)) as page:
        monkeypatch.setattr("django.contrib.auth.get_user", lambda _: released.wait())
        try:
            await until(lambda: page.close_code == 3000)
        finally:
            released.set()
