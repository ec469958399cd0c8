"""The state directory is awaited like any replica. A stalled disk delays no other call."""

import asyncio
import socket
import threading

import pytest

from crdtpubsub import Node, StorageError
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until
from tests.support.storage import LOOPBACK, on_disk, save, stalled

pytestmark = pytest.mark.net


@pytest.fixture
def silent_seed():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"


async def first_list(scope):
    async with scope.watch_channels() as watch:
        return (await watch.get()).added


async def met(scope):
    await scope.met(0, timeout=WAIT_S)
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
@async_test
async def test_calls_beside_a_silent_seed_have_the_stored_channels(tmp_path, silent_seed):
    async def result_of(call, state_dir):
        async with Node(seeds=[silent_seed], state_dir=state_dir, wait_for_peers=False) as node:
            return await call(node.scope("games"))

    for call in WAITING_CALLS:
        save(tmp_path / call.__name__, "chess", scope="games")
    # All at once, since each waits seconds for the seed.
    with_directory = asyncio.gather(*[result_of(x, tmp_path / x.__name__) for x in WAITING_CALLS])
    without = asyncio.gather(*[result_of(call, None) for call in WAITING_CALLS])
    assert await with_directory == [("chess",)] * len(WAITING_CALLS)
    assert await without == [()] * len(WAITING_CALLS)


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
    async with Node(LOOPBACK, state_dir=tmp_path) as node, asyncio.timeout(WAIT_S):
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


@async_test
async def test_stalled_write_delays_no_message(tmp_path):
    async with (
        Node(LOOPBACK, state_dir=tmp_path) as node,
        Node(seeds=[node.endpoint]) as other,
        other.subscribe("news") as news,
    ):
        await node.met(0)
        with stalled(tmp_path):
            adding = asyncio.ensure_future(node.add_channel("chess", outlives_node=True))
            await until(lambda: "chess" in other.channels())
            assert (await node.publish("news", 1, confirm=WAIT_S)).complete
            assert (await news.get()).data == 1
            assert await node.del_channel("news") == 1
            await node.met(1, timeout=WAIT_S)
            assert not adding.done()
        await adding
        assert on_disk(tmp_path) == ["chess"]
        await other.close()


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
    monkeypatch.setattr("crdtpubsub._runtime.storage.database.LOCKED_MAX_S", 0.05)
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
async def test_close_gives_up_a_stalled_disk_and_says_so(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("crdtpubsub._runtime.storage.disk_thread.CLOSE_MAX_S", 0.05)
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        await node.met(0)
        with stalled(tmp_path):
            adding = asyncio.ensure_future(node.add_channel("chess", outlives_node=True))
            await until(node.channels)
            await node.close()
            with pytest.raises(StorageError, match="the node has closed"):
                await adding
    (warning,) = caplog.messages
    assert "closed before the lasting channels of scope 'default' were saved" in warning
    await until(lambda: not any(x.name.endswith("-disk") for x in threading.enumerate()))
