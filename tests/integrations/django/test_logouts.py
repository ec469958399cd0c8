"""Django's `logout` disconnects the pages of that session."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from channels import auth as channels_auth
from django.contrib import auth
from django.db import connections, transaction
from django.test import override_settings

from crdtpubsub import ClosedError, Node
from crdtpubsub.asgi import Channels, PushError, TestClient
from tests.integrations.django.logins import assert_served, authorize, in_view, log_in
from tests.support.coroutines import async_test
from tests.support.ports import free_port


def page_of(request, sockets):
    return TestClient(sockets, headers={"cookie": f"sessionid={request.session.session_key}"})


@asynccontextmanager
async def in_room(request, sockets):
    async with page_of(request, sockets) as page:
        await page.join("room")
        yield page


async def assert_disconnected(page, sockets):
    with pytest.raises(ClosedError, match="code 3000"):
        await assert_served(page, sockets)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("cluster", "other"),
        ("secret", "kQ3vX8mZp1Lr7TfYb5NwHc9DgJ2sAe6U"),
        ("seeds", "tcp://127.0.0.1:{}"),
        ("broker", "redis://127.0.0.1:{}"),
    ],
)
@async_test
async def test_node_that_a_logout_would_miss_admits_no_login(ann, setting, value, caplog):
    if setting == "broker":
        pytest.importorskip("redis", reason="redis is not installed: pip install -e '.[dev]'")
    request = await in_view(log_in, ann)
    value = value.format(free_port())
    options = {setting: [value] if setting == "seeds" else value}
    with pytest.MonkeyPatch.context() as patch:  # the fixture would outlast `private_cluster`
        patch.setenv("CRDTPUBSUB_CLUSTER", "shop")  # a broker needs a name
        node = Node.from_env(**options, wait_for_peers=False)
        async with node, page_of(request, Channels(authorize, node=node)) as page:
            with pytest.raises(PushError, match="internal error"):
                await page.join("room")
    assert "ConfigError: Django's logout would not disconnect this page" in caplog.text
    assert f"differs from that in: {setting};" in caplog.text


def log_out(request, user):
    auth.logout(request)


def log_out_in_consumer(request, user):
    async_to_sync(channels_auth.logout)({"session": request.session, "user": user})


def log_in_as_another(request, user):
    auth.login(request, type(user).objects.create_user("bob"))


@pytest.mark.parametrize(
    ("end_login", "engine", "scope"),
    [
        (log_out, "db", None),
        (log_out, "db", "plain"),
        (log_out, "db", "sharded"),
        (log_out_in_consumer, "db", None),
        (log_out_in_consumer, "cache", None),
        (log_in_as_another, "db", None),
        (log_in_as_another, "cached_db", None),
    ],
)
@async_test
async def test_end_of_a_login_disconnects_only_that_session(ann, end_login, engine, scope, caplog):
    with override_settings(SESSION_ENGINE=f"django.contrib.sessions.backends.{engine}"):
        laptop = await in_view(log_in, ann)
        phone = await in_view(log_in, ann)
        async with Node.from_env() as worker:
            node = worker if scope is None else worker.scope(scope, sharded=scope == "sharded")
            sockets = Channels(authorize, node=node, prefix="shop:")
            late_tab = page_of(laptop, sockets)
            async with in_room(laptop, sockets) as tab, in_room(phone, sockets) as other, late_tab:
                await in_view(end_login, laptop, ann)
                await assert_disconnected(tab, sockets)
                assert await other.receive("room") == {"text": "for members"}
                with pytest.raises(PushError, match="unauthorized"):
                    await late_tab.join("room")
    assert "may stay connected" not in caplog.text


def deactivate(user):
    user.is_active = False
    user.save(update_fields=["is_active"])


def change_password(user):
    user.set_password("new")
    user.save()


def lock_password(user):
    user.set_unusable_password()
    user.save()


def delete(user):
    user.delete()


def delete_by_query(user):
    type(user).objects.filter(pk=user.pk).delete()


@pytest.mark.parametrize(
    "end_logins", [deactivate, change_password, lock_password, delete, delete_by_query]
)
@async_test
async def test_end_of_all_logins_disconnects_only_that_user_at_the_commit(ann, end_logins):
    bob = await in_view(type(ann).objects.create_user, "bob")
    sockets = Channels(authorize)
    laptop, phone, other = [page_of(await in_view(log_in, x), sockets) for x in (ann, ann, bob)]
    loop = asyncio.get_running_loop()

    async def assert_all_served():
        await assert_served(laptop, sockets)
        for page in (phone, other):
            assert await page.receive("room") == {"text": "for members"}

    def end_in_transaction():
        with transaction.atomic():
            end_logins(ann)
            asyncio.run_coroutine_threadsafe(assert_all_served(), loop).result()

    async with laptop, phone, other:
        for page in (laptop, phone, other):
            await page.join("room")
        await in_view(end_in_transaction)
        await assert_disconnected(laptop, sockets)
        await assert_disconnected(phone, sockets)
        assert await other.receive("room") == {"text": "for members"}


@async_test
async def test_second_login_and_other_changes_of_the_user_keep_the_page(ann):
    request = await in_view(log_in, ann)
    sockets = Channels(authorize)
    async with in_room(request, sockets) as page:
        ann.first_name = "Ann"
        await in_view(ann.save)
        await in_view(auth.login, request, ann)
        await assert_served(page, sockets)


@pytest.mark.skipif(not hasattr(auth, "alogout"), reason="alogout needs Django 5")
@async_test
async def test_alogout_disconnects(ann):
    request = await in_view(log_in, ann)
    sockets = Channels(authorize)
    async with in_room(request, sockets) as page:
        await auth.alogout(request)
        await assert_disconnected(page, sockets)
    await sync_to_async(connections.close_all)()


@pytest.mark.parametrize("history", ["new key", "older than the app"])
@async_test
async def test_logout_finds_the_page_whatever_the_history_of_the_session(ann, history):
    request = await in_view(log_in, ann)
    if history == "older than the app":
        await in_view(request.session.pop, "_crdtpubsub_login")
        await in_view(request.session.save)
    sockets = Channels(authorize)
    async with in_room(request, sockets) as page:
        if history == "new key":  # as after a change of the password
            await in_view(request.session.cycle_key)
        await in_view(auth.logout, request)
        await assert_disconnected(page, sockets)


@async_test
async def test_page_is_disconnected_only_once_it_cannot_rejoin(ann):
    request = await in_view(log_in, ann)
    sockets = Channels(authorize)
    loop = asyncio.get_running_loop()

    def log_out_in_transaction():
        with transaction.atomic():
            auth.logout(request)
            asyncio.run_coroutine_threadsafe(assert_served(page, sockets), loop).result()

    async with in_room(request, sockets) as page:
        await in_view(log_out_in_transaction)
        await assert_disconnected(page, sockets)


@async_test
async def test_logout_during_a_join_rejects_it(ann):
    request = await in_view(log_in, ann)

    async def authorize_and_log_out(join):
        presence = await authorize(join)
        await asyncio.get_running_loop().run_in_executor(None, view)  # outside this context
        return presence

    def view():
        auth.logout(request)
        connections.close_all()

    async with page_of(request, Channels(authorize_and_log_out)) as page:
        with pytest.raises(PushError, match="unauthorized"):
            await page.join("room")


@pytest.mark.parametrize(
    ("variable", "value"),
    [("BROKER", "redis://127.0.0.1:{}"), ("SEEDS", "tcp://127.0.0.1:{}"), ("BIND", "nonsense")],
)
def test_unreachable_cluster_is_logged_and_the_logout_succeeds(ann, variable, value, caplog):
    request = log_in(ann)
    key = request.session.session_key
    with pytest.MonkeyPatch.context() as patch:  # the fixture would outlast `private_cluster`
        patch.setenv(f"CRDTPUBSUB_{variable}", value.format(free_port()))
        patch.setenv("CRDTPUBSUB_CLUSTER", "shop")
        auth.logout(request)
    assert not request.session.exists(key)
    assert "pages may stay connected after a logout" in caplog.text
    assert key not in caplog.text
