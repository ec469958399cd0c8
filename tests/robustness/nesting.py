"""Readers that run the event loop again, while their next item arrives.

`python -m tests.robustness.nesting CASE` runs one. It needs a process of its own, because
`nest_asyncio2` patches asyncio for good.
"""

import asyncio
import sys
from contextlib import asynccontextmanager
from functools import partial

from crdtpubsub._api.for_integrations import join_and_wait
from tests.runtime.helpers import lend_to_loop
from tests.support.internals import reader_of, runtime_of
from tests.support.nodes import WAIT_S, nodes, until
from tests.support.pipes import frozen, piped


def run_nested(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, WAIT_S))


async def read_watch(method):
    """The watch's task resumes within the callback that polls the pipe."""
    async with piped() as (here, there):
        watch = getattr(there, method)(prefix="room")
        await watch.get(timeout=WAIT_S)

        async def join(channel):
            await until(lambda: len(reader_of(watch).feed.bell))
            await join_and_wait(here.client(), channel)

        async def read(depth):
            joining = asyncio.create_task(join(f"room-{depth}"))
            assert f"room-{depth}" in repr(await watch.get())
            if depth:
                run_nested(read(depth - 1))
            await joining

        with frozen(there):
            await read(depth=2)


@asynccontextmanager
async def subscription():
    async with nodes(2) as (here, there):
        messages = await there.subscribe("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        yield here, messages, runtime_of(there).loop_receiver


async def read_subscription():
    """The subscription's task resumes after the event loop has read the socket."""
    async with subscription() as (here, messages, receiver):

        async def round_trip(data):
            asyncio.get_running_loop().call_soon(here.publish_nowait, "room", data)
            assert (await messages.get()).data == data

        while True:
            await lend_to_loop(here, messages, receiver)
            await round_trip("first")
            # The loan may have just ended.
            if receiver._in_tasks and receiver._loan:  # noqa: SLF001
                break
        for number in range(5):
            run_nested(round_trip(number))


async def handle_messages(*, is_cancelled):
    """The handler runs while its signal is subscribed to the queue."""
    async with subscription() as (here, messages, _):
        calls = []

        async def publish_meanwhile():
            if is_cancelled:
                handling.cancel()
            await here.publish("room", "inner")
            await until(lambda: messages.client.pending)
            await asyncio.sleep(0)  # the wake-up for that message runs

        def handler(batch):
            (message,) = batch
            if message.data == "outer":
                run_nested(publish_meanwhile())
            calls.append(message.data)

        handling = asyncio.create_task(messages.handle(handler))
        await until(lambda: len(messages._mailbox.bell))  # noqa: SLF001
        await here.publish("room", "outer")
        if is_cancelled:
            await until(handling.cancelled)
            assert calls == ["outer"]
            assert (await messages.get(timeout=0)).data == "inner"
        else:
            await until(lambda: len(calls) == 2)
            assert calls == ["outer", "inner"]
            await messages.close()
            await handling


CASES = {
    "watch": partial(read_watch, "watch"),
    "watch_channels": partial(read_watch, "watch_channels"),
    "subscription": read_subscription,
    "handler": partial(handle_messages, is_cancelled=False),
    "cancelled_handler": partial(handle_messages, is_cancelled=True),
}


def main(case):
    import nest_asyncio2  # noqa: PLC0415  (only the `dev` extra has it)

    errors = []
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda _, context: errors.append(context))
    asyncio.set_event_loop(loop)
    nest_asyncio2.apply(loop)
    try:
        loop.run_until_complete(asyncio.wait_for(CASES[case](), WAIT_S))
    finally:
        assert not errors, f"{len(errors)} errors, such as {errors[0]}"


if __name__ == "__main__":
    main(sys.argv[1])
