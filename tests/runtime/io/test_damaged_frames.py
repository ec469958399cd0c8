"""One damaged number in a frame blocks no link for good."""

import pytest

from crdtpubsub._protocol.delivery.buffers import sender
from crdtpubsub._protocol.wire.header import pack_ends
from crdtpubsub._protocol.wire.messages import GAP_STEP, RESENT, RETAINED
from tests.support.coroutines import async_test
from tests.support.gaps import GAP, Log
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, nodes

pytestmark = pytest.mark.net


@pytest.mark.parametrize(
    ("field", "bit"),
    [
        *[("published", 1 << bit) for bit in (0, 1, 20, 63)],
        *[("flags", flag) for flag in (RESENT, RETAINED, GAP_STEP)],
    ],
)
@async_test
async def test_publications_go_on_after_a_damaged_header(field, bit, monkeypatch):
    async with nodes(2, config=PATIENT) as (here, there):
        log, encode, damaged = Log(), sender.pack_header, []
        ann = there.client(on_gap=log.gap)
        await ann.join("room", wait="all", timeout=WAIT_S)

        ends = pack_ends(core_of(here).cluster_tag, here.id, there.id)

        def damage(own_ends, *numbers):
            header = dict(zip(("flags", "link", "seq", "published", "now"), numbers, strict=True))
            if own_ends == ends and header["published"] == 2 and not damaged:
                damaged.append(header)
                header[field] ^= bit
            return encode(own_ends, *header.values())

        monkeypatch.setattr(sender, "pack_header", damage)
        for number in range(6):
            await here.publish("room", number)
            await here.flush(timeout=WAIT_S)
        log.add(await ann.get_many())
        while ann.pending:
            log.add(await ann.get_many())
        assert damaged
        if log[2:5] == [2, GAP, 2]:  # it took a lower number, so its own seemed to be missing
            del log[2]
        assert [x for x in log if x != GAP] == [*range(6)]
        assert log[-2:] == [4, 5]
