"""A send buffer reports the direct messages that expire in it, unless a receipt does."""

import pytest

from crdtpubsub._protocol.delivery.buffers.batch import entries_of
from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry
from crdtpubsub._protocol.delivery.buffers.held import Held
from crdtpubsub._protocol.engine.effects import Report
from crdtpubsub._protocol.wire.envelope import NO_HEADERS, envelope_of
from crdtpubsub._protocol.wire.messages import CONFIRMED, MESSAGE
from crdtpubsub.names import NodeId
from tests.protocol.delivery.helpers import unbound_outbox

PEER = NodeId("02" * 16)
MIB = 1024 * 1024
CONSUMER = f"specific.{'0' * 36}!inbox"


def mixed_entries() -> list[QueueEntry]:
    receivers = [
        (MESSAGE, "mails", "ann"),
        (MESSAGE, "payments", "ann"),
        (MESSAGE, "payments", "bob"),
        (MESSAGE, "", "ann"),
        (MESSAGE, "news", ""),
        (MESSAGE, "", CONSUMER),
        (CONFIRMED, "mails", "ann"),
    ]
    envelopes = [envelope_of(kind, "default", *to, max_age_ms=100) for kind, *to in receivers]
    return entries_of([(to, b"1", NO_HEADERS, 0, 0) for to in envelopes], since=0.0)


@pytest.mark.parametrize("buffer", ["outbox", "held"])
def test_expired_direct_messages_are_reported_by_receiver(buffer: str) -> None:
    reports: list[Report] = []
    box = unbound_outbox(MIB, MIB)
    box.outbound.report = reports.append
    if buffer == "outbox":
        box.bind(PEER)
        box.extend(mixed_entries())
        box.next_frame(MIB, now=1.0)
    else:
        held = Held(box.outbound.stream(PEER), box.outbound, box.budget)
        held.extend(mixed_entries())
        held.shrink(0, now=1.0)
    assert box.outbound.expired == 6
    assert reports == [
        Report("jobs_expired", "channel 'mails'", 1),
        Report("jobs_expired", "channel 'payments'", 2),
        Report("jobs_expired", f"client 'ann' on node {PEER[:8]}", 1),
    ]
