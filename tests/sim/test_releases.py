"""Simulated processes of earlier releases use only the records that those releases know."""

from __future__ import annotations

import pytest

from crdtpubsub._protocol.delivery.receiver import Receiver
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import RELEASES
from tests.sim.worlds.edges import run_edges
from tests.sim.worlds.moderation import Moderation

NEWER_RECORDS = {"View", "Removal", "Welcome.groups", "view flags", "Summary.ahead"}


def newer_than_0_3(message):
    """Return the names of the parts of a record that release 0.3 does not know."""
    match message:
        case msg.View() | msg.Removal():
            return {type(message).__name__}
        case msg.Welcome():
            parts = {
                "Welcome.groups": message.groups is not None,
                "view flags": message.capabilities >= msg.VIEW_INCOMPLETE,
            }
            return {name for name, is_set in parts.items() if is_set}
        case msg.Summary() if message.ahead:
            return {"Summary.ahead"}
        case msg.Batch():
            newer = {(msg.INVITE, msg.REVOKE), (msg.INVITE, msg.RENEW), (msg.ANSWER, msg.NO_QUEUE)}
            values = [(envelope.kind, value) for envelope, *_, value in message.rows()]
            return {"Batch.values" for x in values if x in newer or x[1] >= msg.BOTH_COUNTS}
    return set()


def test_releases_have_the_capabilities_that_they_were_published_with():
    assert RELEASES == {
        "0_1": 0b1,
        "0_2": 0b1111,
        "0_3": 0b11111,
        "0_5": 0b1111111111,
        "0_6": 0xFFF,
        "0_7": 0xFFFF,
        "0_8": 0xE0FFFF,
    }


@pytest.mark.slow
def test_nodes_of_0_3_neither_send_nor_receive_newer_records(monkeypatch):
    received = {False: set(), True: set()}  # by whether a node of 0.3 is at either end
    plain = Process._inspect_frame

    def inspect_frame(self, frame):
        ends = [x for x in self.world.processes if x.node in (self.node, frame.header.sender)]
        has_0_3 = any(x.is_earlier for x in ends)
        received[has_0_3].update(["any"], *map(newer_than_0_3, frame.records))
        return plain(self, frame)

    monkeypatch.setattr(Process, "_inspect_frame", inspect_frame)
    monkeypatch.setattr(Receiver, "receive", lambda *_: False)  # its frames would not be inspected
    for seed in range(2, 70, 7):
        run_edges(seed, programs=Moderation)
        if received[True] and received[False] > NEWER_RECORDS:
            break
    assert received[True] == {"any"}
    assert received[False] > NEWER_RECORDS
