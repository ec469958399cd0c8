"""Adds and deletes channels: makes the change, and then waits until it is saved."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from crdtpubsub._api.suspending import remove, run_steps
from crdtpubsub._protocol.waits.lasting import LastingCall, with_outcome
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub.errors import ClosedError, StorageError, WouldBlockError


async def add_lasting_channel(runtime: Runtime, scope: str, channel: str) -> None:
    await _change_and_save(runtime, scope, channel, partial(_add, runtime, scope, channel))


async def delete_channel(runtime: Runtime, scope: str, channel: str) -> int:
    return await _change_and_save(runtime, scope, channel, partial(remove, runtime, scope, channel))


async def _add(runtime: Runtime, scope: str, channel: str) -> None:
    call = LastingCall(runtime.dispatcher, scope, channel)
    try:
        await run_steps(runtime, call.add_and_wait())
    except WouldBlockError:
        if not call.writes:
            runtime.memberships.add_channel_without_waiting(call)
    except ClosedError:
        if not call.writes:  # otherwise the closing node waits for the peers, or warns
            raise


async def _change_and_save[T](
    runtime: Runtime, scope: str, channel: str, change: Callable[[], Awaitable[T]]
) -> T:
    """A caller that cannot wait, such as a signal handler, leaves the saving to the node."""
    runtime.status.check()
    disk_thread = runtime.disk_thread
    replica = disk_thread.find(scope) if disk_thread else None  # a sharded scope has none either
    result = await change()
    if disk_thread is not None and replica is None:  # the change may be the first thing to save
        disk_thread.look_for_changes()
        replica = disk_thread.find(scope)
    if disk_thread is None or replica is None:
        return result
    try:
        with suppress(WouldBlockError):
            await disk_thread.wait_until_saved(replica, channel)
    except StorageError as error:
        is_shared = replica.lasting.confirmations.are_changes_shared
        if is_shared and runtime.state_directory.configured_path is None:
            return result  # as in a container without a writable home; the node has warned
        others = "other nodes have it too" if is_shared else "no other node has confirmed it"
        outcome = f"The change of {channel!r} is made in memory, and {others}"
        raise with_outcome(error, outcome) from None
    return result
