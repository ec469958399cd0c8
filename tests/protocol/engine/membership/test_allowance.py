"""A peer may load all members once. Only repeats reach a limit."""

from itertools import count

import pytest
from msgspec.structs import replace

from crdtpubsub._protocol.engine.membership import allowance
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import (
    ME,
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
    sent,
)

APP = "app"
BURST = 500
MEMBERS = 4000
PARTS = [(first, first + 400) for first in range(1, MEMBERS, 400)]


class Holder:
    """An engine with eight times `BURST` members, and the requests of its peer."""

    def __init__(self):
        self.node = engine()
        self.node.writer(0.0).open_scope(APP)
        for number in range(MEMBERS):
            self.node.writer(0.0).join(APP, "room", f"user-{number}")
        linked(self.node)
        self.now = 0.2
        self._seqs = count(2)
        self._incarnations = count(1)
        self.peer_opens(APP)

    def receive(self, record):
        self.node.writer(self.now).pushes.push_pending(APP)
        self.node.take()
        self.node.receive(frame_from(PEER, record, seq=next(self._seqs)), 100, self.now)
        return sent(self.node)

    def peer_opens(self, *scopes):
        info = replace(
            info_of(PEER, PEER_ENDPOINT),
            incarnation=next(self._incarnations),
            scopes=(*scopes, DEFAULT_SCOPE),
        )
        self.receive(msg.Nodes((info,)))

    def peer_reopens(self):
        self.peer_opens()
        self.peer_opens(APP)

    def load(self, parts=PARTS):
        """Pull these ranges, and return the number of members in the answers."""
        answers = [x for part in parts for x in self.receive(msg.Pull(APP, ME, part, 1))]
        return sum(len(delta.entries["room"]) for x in answers for delta in x.deltas)


@pytest.fixture
def holder(monkeypatch):
    monkeypatch.setattr(allowance, "BURST", BURST)
    monkeypatch.setattr(allowance, "PER_S", 10)
    return Holder()


@pytest.mark.parametrize(
    "parts", [PARTS, PARTS[::-1], PARTS[1::2] + PARTS[::2]], ids=["up", "down", "scattered"]
)
def test_first_load_is_not_limited_in_any_order(holder, parts):
    assert holder.load(parts) == MEMBERS
    assert holder.node.counters["over_budget"] == 0


def test_repeated_load_is_limited_until_the_bucket_has_refilled(holder):
    holder.load()
    assert holder.load() == 800  # the second answer overdraws `BURST`
    assert holder.node.counters["over_budget"] == 8
    holder.now += 2 * MEMBERS / allowance.PER_S
    assert holder.load() == MEMBERS


def test_limited_peer_causes_no_repairs_by_other_requests(holder):
    holder.load(2 * PARTS)
    wrong_row = msg.DigestEntry(ME, (1, MEMBERS + 1), 1, 1)
    assert holder.receive(msg.Digest(APP, 1, (wrong_row,), reply=False)) == []
    assert holder.receive(msg.Live(APP, ME, (1, 3), {1: 0})) == []
    assert holder.receive(msg.SegmentHashes(APP, ME, (1, MEMBERS + 1), (1,))) == []
    assert holder.node.counters["over_budget"] == 8 + 3


def test_reopened_scope_is_loaded_anew_once_a_minute(holder):
    holder.load()
    holder.peer_reopens()
    assert holder.load() == MEMBERS
    holder.peer_reopens()
    assert holder.load() == 800
    holder.now += allowance.RELOAD_INTERVAL_S + 1
    holder.peer_reopens()
    assert holder.load() == MEMBERS


def test_members_that_leave_after_a_load_leave_no_debt(holder):
    holder.load()
    holder.node.writer(holder.now).remove_seqs(APP, ME, (2, MEMBERS + 1))
    holder.now += 2 * allowance.LOAD_MEASURED_S
    assert holder.load([(1, 2)]) == 1


def test_peer_that_is_limited_for_its_calls_can_still_load(holder):
    for _ in range(2):
        holder.receive(msg.Inspect(1, msg.CopiesRequest(APP, "room", ())))
    assert holder.node.counters["over_budget"] == 1
    assert holder.load() == MEMBERS


def test_flood_of_pulls_measures_the_load_once(holder, monkeypatch):
    measured = []
    monkeypatch.setattr(allowance, "load_cost", lambda members, _: measured.append(members) or 0)
    holder.load(10 * PARTS)
    assert len(measured) == len(set(measured)) > 0
