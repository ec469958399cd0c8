"""Each gap is reported with its own cause and channels, and a merge loses no channel."""

import pytest

from crdtpubsub import Exit
from crdtpubsub._api.for_integrations import gap_of
from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub._runtime.clients.gap_mark import MERGED_CHANNELS_MAX, OVERFLOW_GAP, GapMark
from crdtpubsub._runtime.clients.mailbox import GAPS_MAX, Mailbox
from tests.support.coroutines import async_test
from tests.support.delivery_faults import signal_pause_gap
from tests.support.internals import mailbox_of
from tests.support.nodes import nodes

PAUSE = GapMark(GapCause.PAUSE)
EXIT = Exit("room", "removed")


def skipped(*channels):
    return GapMark(GapCause.SUBSCRIBE, frozenset(channels))


def reported_for(items):
    gaps = []
    mailbox = Mailbox()
    mailbox.on_gap = lambda: gaps.append(mailbox.reported_gap)
    for item in items:
        if item is EXIT:
            mailbox.put_exit(item)
        else:
            mailbox.put_gap(item)
    while mailbox.ready():
        mailbox.take()
    return gaps


@pytest.mark.parametrize(
    ("queued", "expected"),
    [
        ([skipped("a"), EXIT, PAUSE, EXIT, skipped("b")], [skipped("a"), PAUSE, skipped("b")]),
        ([skipped("a"), skipped("b")], [skipped("a", "b")]),
        ([skipped("a"), PAUSE], [PAUSE]),
        ([PAUSE, skipped("a")], [PAUSE]),
        ([PAUSE, GapMark(GapCause.SENDER)], [PAUSE]),
        ([PAUSE, OVERFLOW_GAP], [OVERFLOW_GAP]),
        ([OVERFLOW_GAP, PAUSE], [OVERFLOW_GAP]),
    ],
)
def test_only_adjacent_gaps_merge(queued, expected):
    assert reported_for(queued) == expected


def test_gaps_without_a_place_keep_their_channels():
    queued = [skipped("a"), EXIT] * GAPS_MAX + [skipped("b"), skipped("c")]
    assert reported_for(queued)[0] == skipped("a", "b", "c")


def test_gap_of_too_many_channels_concerns_all():
    full = skipped(*map(str, range(MERGED_CHANNELS_MAX)))
    assert reported_for([full, skipped("more")]) == [GapMark(GapCause.SUBSCRIBE)]


@pytest.mark.net
@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_overflow_after_another_gap_has_its_own_cause(overflow, is_read):
    async with nodes(1) as [node]:
        gaps = []
        client = node.client(
            max_pending=1, overflow=overflow, on_gap=lambda: gaps.append(gap_of(client))
        )
        mailbox = mailbox_of(client)
        await client.join("room")
        signal_pause_gap(node)
        if is_read:
            assert mailbox.take() is None
            assert gaps == [PAUSE]
        node.publish_nowait("room", 1)
        node.publish_nowait("room", 2)
        assert mailbox.take() is not None
        assert mailbox.take() is None
        assert gaps[-1] == OVERFLOW_GAP
