"""Writes resumable streams, and reads those of other processes from a cursor."""

import time
from contextlib import suppress
from typing import Final

from crdtpubsub.streams import StreamError
from tests.histories import records
from tests.histories.settings import ALL, HOSTS

PERIOD_S: Final = 6.0
"""A service begins one stream in each period of the clock, so readers can compute its name."""
READ_TIMEOUT_S: Final = 5.0


class JobFailed(Exception):
    """Ends the block of a writer on purpose."""


def _stream_name(process, periods_ago=0):
    return f"{process}/{int(time.monotonic() / PERIOD_S) - periods_ago}"


async def write_streams(actor, streams):
    rng, style = actor.rng("writer"), actor.style
    while not actor.is_closing:
        name, entries, fails = _stream_name(actor.name), rng.randint(1, 12), rng.random() < 0.15
        try:
            with suppress(JobFailed):
                await _write(actor, streams.writer(name), name, entries, fails)
        except StreamError:
            if not actor.is_closing:  # `drain` fails the open writers
                raise
        await style.sleep(PERIOD_S - time.monotonic() % PERIOD_S + 0.01)


async def _write(actor, unopened_writer, name, entries, fails):
    style = actor.style
    async with style.enter(unopened_writer) as writer:
        for index in range(entries):
            await style.result(writer.append([name, index]))
            await style.sleep(0.3)
        actor.record(records.StreamEnding(name, entries, fails))
        if fails:
            raise JobFailed


async def read_streams(actor, streams):
    """Read a stream in up to three parts. Each part resumes after an error or a reader's break."""
    rng = actor.rng("reader")
    while not actor.is_closing:
        await actor.style.sleep(rng.uniform(0.5, 3))
        inboxes = [member for member in actor.node.members(ALL) if member.meta in HOSTS]
        if not inboxes:
            continue
        writer = rng.choice(inboxes).id.partition(".")[0]
        name, last = _stream_name(writer, periods_ago=rng.choice([0, 0, 1, 2])), None
        for entries_max in (rng.randint(1, 8), None, None):
            reason, last = await _read(actor, streams, name, last, entries_max)
            if reason not in ("abandoned", "lost") or actor.is_closing:
                break


async def _read(actor, streams, name, last, entries_max):
    """Read after the entry `last`. Return why the read ended, and the last entry."""
    number, reason = next(actor.numbers), "finished"
    cursor, first_index = (None, 0) if last is None else (last.id, last.data[1] + 1)
    actor.record(records.ReadBegan(number, name, first_index))
    try:
        entries = streams.read(name, after=cursor, timeout=READ_TIMEOUT_S)
        async for entry in actor.style.iterate(entries):
            last = entry
            actor.record(records.EntryRead(number, *last.data))
            if last.data[1] + 1 - first_index == entries_max:
                reason = "abandoned"
                break
    except StreamError as error:
        reason = error.reason
    actor.record(records.ReadEnded(number, reason))
    return reason, last
