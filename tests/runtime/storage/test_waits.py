"""The state directory is awaited like any replica: by the same calls, also beside a silent seed."""

import asyncio
import socket

import pytest

from crdtpubsub import Config, Exit, Node, StorageError
from crdtpubsub._protocol.engine.lasting import loads
from crdtpubsub._runtime.storage import database
from crdtpubsub._runtime.storage.disk_thread import DiskThread
from crdtpubsub._runtime.storage.stored_scope import StoredScope
from tests.runtime.storage.helpers import LOOPBACK, on_disk, save, stalled
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, until

pytestmark = pytest.mark.net

PATIENT_WITH_SEEDS = Config(probe_interval_s=5.0, forget_after_s=20_000)


@pytest.fixture
def silent_seed():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture(params=["with state_dir", "without"])
def state_dir(request, tmp_path):
    if request.param == "without":
        return None
    save(tmp_path, "chess", scope="games")
    return tmp_path


async def first_list(scope):
    async with scope.watch_channels() as watch:
        return (await watch.get()).added


async def met(scope):
    await scope.met(0, timeout=0.5)
    return scope.channels()


async def converged(scope):
    await scope.converged(timeout=WAIT_S)
    return scope.channels()


async def add_and_list(scope):
    await scope.add_channel("go", outlives_node=True)
    return tuple(name for name in scope.channels() if name != "go")


async def delete_and_list(scope):
    await scope.del_channel("go")
    return scope.channels()


WAITING_CALLS = [first_list, met, converged, add_and_list, delete_and_list]


@pytest.mark.slow
@pytest.mark.parametrize("call", WAITING_CALLS)
@async_test
async def test_call_beside_a_silent_seed_has_the_stored_channels(call, state_dir, silent_seed):
    async with Node(seeds=[silent_seed], state_dir=state_dir, wait_for_peers=False) as node:
        assert await call(node.scope("games")) == (("chess",) if state_dir else ())


@pytest.mark.parametrize("call", WAITING_CALLS)
@async_test
async def test_call_waits_for_a_stalled_disk(call, tmp_path):
    save(tmp_path, "chess", scope="games")
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        with stalled(tmp_path):
            calling = asyncio.ensure_future(call(node.scope("games")))
            assert not (await asyncio.wait([calling], timeout=0.1))[0]
        assert await calling == ("chess",)


@async_test
async def test_other_calls_do_not_wait_for_a_stalled_disk(tmp_path):
    async with Node(LOOPBACK, state_dir=tmp_path) as node, asyncio.timeout(WAIT_S / 2):
        with stalled(tmp_path):
            games = node.scope("games")
            async with games.subscribe("room") as room, games.client() as ann:
                await ann.join("room", wait="all")
                await games.add_channel("declared")
                await games.wait_for("room", 2)
                async with games.watch("room") as watch:
                    await watch.get()
                await games.leave("room", ann)
                await games.synced()
                await games.publish("room", 1, confirm=WAIT_S)
                assert (await room.get()).data == 1
            assert await first_list(node) == ()


@pytest.mark.parametrize(
    ("call", "outcome"),
    [
        (converged, "locked it"),
        (lambda scope: scope.met(0), "locked it"),
        (add_and_list, "Nothing was changed"),
        (delete_and_list, "The members of 'go' are removed, but a lasting channel stays"),
    ],
)
@async_test
async def test_failed_load_raises_but_a_watch_goes_on(call, outcome, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(database, "LOCKED_MAX_S", 0.05)
    save(tmp_path, "go", scope="games")
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        with stalled(tmp_path):
            games = node.scope("games")
            with pytest.raises(StorageError, match=outcome):
                await call(games)
            assert await first_list(games) == ()
        await until(lambda: games.channels() == ("go",))
    assert "state_dir_failed" in caplog.text
    assert on_disk(tmp_path, "games") == ["go"]


@async_test
async def test_unexpected_error_in_a_load_is_raised_and_retried(tmp_path, monkeypatch):
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        with monkeypatch.context() as patch:
            patch.setattr(StoredScope, "load", lambda _: 1 / 0)
            with pytest.raises(StorageError, match="ZeroDivisionError"):
                await node.scope("games").met(0, timeout=WAIT_S)
        await node.met(0, timeout=WAIT_S)


@async_test
async def test_del_channel_removes_members_before_it_waits_for_seed_or_disk(tmp_path, silent_seed):
    async with Node(LOOPBACK) as web, web.client() as ann:
        await ann.join("room")
        async with Node(
            seeds=[web.endpoint, silent_seed], state_dir=tmp_path, wait_for_peers=False
        ) as admin:
            with stalled(tmp_path):
                deleting = asyncio.ensure_future(admin.del_channel("room"))
                assert isinstance(await ann.get(timeout=WAIT_S / 2), Exit)
                assert not deleting.done()
            assert await deleting == 1


@pytest.mark.parametrize("call", [met, converged])
@async_test
async def test_scope_that_closes_during_the_wait_is_no_error(call, tmp_path):
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        await node.met(0)
        with stalled(tmp_path):
            games = node.scope("games")
            calling = asyncio.ensure_future(call(node))
            assert not (await asyncio.wait([calling], timeout=0.05))[0]
            await games.close()
            assert await calling == ()


@async_test
async def test_disk_thread_sleeps_until_the_engine_has_met_its_peers(tmp_path, monkeypatch):
    monkeypatch.setattr(loads, "MEETING_MAX_S", 10 * WAIT_S)
    checks = []
    schedule = DiskThread._schedule
    monkeypatch.setattr(DiskThread, "_schedule", lambda self: checks.append(1) or schedule(self))
    with socket.create_server(("127.0.0.1", 0)) as seed:
        seeds = [f"tcp://127.0.0.1:{seed.getsockname()[1]}"]
        node = Node(
            seeds=seeds, state_dir=tmp_path, config=PATIENT_WITH_SEEDS, wait_for_peers=False
        )
        core_of(node).engine.cluster.clock.monotonic -= 20 * WAIT_S  # it was created at import
        async with node:
            state = core_of(node).scopes["default"].lasting.loads
            await until(lambda: checks)
            with pytest.raises(TimeoutError):
                await node.met(1, timeout=1.0)
            assert len(checks) <= 4
            assert not state.is_current
            seed.close()
            await until(lambda: state.is_current)
