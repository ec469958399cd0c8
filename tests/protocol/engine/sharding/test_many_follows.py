"""A node that follows many channels: the cost of one channel, and the number of requests."""

from functools import partial

import pytest

from crdtpubsub._crdt.followed import Followed
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.sharding.follows import (
    ANSWER_S,
    FOLLOWED_S,
    REPEAT_S,
    Followers,
    Follows,
)
from crdtpubsub._protocol.engine.sharding.request_window import REQUESTS_MAX
from crdtpubsub._protocol.wire.messages import FollowRow
from crdtpubsub.names import NodeId
from tests.support.steps import steps

FOLLOWER, OWNER = NodeId("0a" * 16), NodeId("0b" * 16)


class Site:
    """An owner with a member in each room, and a follower that has all lists."""

    def __init__(self, count):
        self.rooms = [f"room-{n:04}" for n in range(count)]
        self.requests = []
        self.answers = []
        self.members = MemberSet(OWNER)
        self.copy = Followed(FOLLOWER)
        self.followers = Followers("s", self.members, 400, lambda _, x: self.answers.append(x))
        self.follows = Follows("s", self.copy, self.owners, lambda _, x: self.requests.append(x))
        self.vacated = set()
        for room in self.rooms:
            self.members.add(room, "ann")
            self.follows.follow(room, 0)
        self.exchange(0)
        self.tick(1)

    def owners(self, room):
        return [] if room in self.vacated else [OWNER]

    def deliver_requests(self, now):
        while self.requests:
            request = self.requests.pop(0)
            for row in request.rows:
                self.followers.take(row, FOLLOWER, now, is_renewal=request.is_renewal)
            while request.is_renewal and self.followers.busy:
                self.followers.work()

    def exchange(self, now):
        self.deliver_requests(now)
        while self.answers:
            self.follows.take(self.answers.pop(0), OWNER, now)

    def tick(self, now):
        while self.follows.next_deadline() <= now:
            self.follows.tick(now, lambda _: True)

    def look_up(self):
        self.members.add("new", "bob")
        self.follows.follow("new", 1)
        self.exchange(1)
        assert [*self.copy.clients(OWNER, "new")] == ["bob"]

    def join(self, client="bob", now=1):
        room = self.rooms[0]
        seq = self.members.add(room, client)
        self.followers.announce({room}, (seq, seq + 1), now)
        self.exchange(now)
        assert client in self.copy.clients(OWNER, room)


@pytest.mark.parametrize("act", [Site.look_up, Site.join])
@pytest.mark.parametrize("resending", [False, True])
def test_cost_of_a_room_does_not_depend_on_the_other_rooms(act, resending):
    costs = []
    for site in (Site(20), Site(200)):
        if resending:
            site.followers.resend(FOLLOWER)
        costs.append(steps(partial(act, site)))
    assert costs[1] < 1.2 * costs[0]


@pytest.mark.parametrize("now", [REPEAT_S, FOLLOWED_S + 1], ids=["lost", "follower_expired"])
@pytest.mark.parametrize(
    ("change", "client"), [(MemberSet.add, "bob"), (MemberSet.end, "ann")], ids=["join", "leave"]
)
def test_renewal_repairs_a_missed_update(change, client, now):
    site = Site(3)
    room = site.rooms[0]
    seq = change(site.members, room, client)
    site.followers.announce({room}, (seq, seq + 1), now)
    site.answers.clear()
    site.tick(now)
    site.exchange(now)
    assert site.copy.clients(OWNER, room) == site.members.clients(OWNER, room)
    site.join("eve", now)


@pytest.mark.parametrize("known_below", [0, 2**64 - 1])
def test_renewal_with_an_impossible_number_gets_the_whole_list(known_below):
    site = Site(1)
    site.followers.take(FollowRow(site.rooms[0], known_below, 0, 0), FOLLOWER, 1, is_renewal=True)
    site.followers.work()
    assert [answer.delta.ranges for answer in site.answers] == [(1, 2)]


def test_silent_owner_gets_a_limited_number_of_requests_and_later_all():
    site = Site(3 * REQUESTS_MAX)
    site.follows.ask_again(OWNER, site.rooms)
    for now in (1, 1 + ANSWER_S):
        site.tick(now)
        assert len(site.requests) == REQUESTS_MAX
        site.requests.clear()  # they are lost
    site.look_up()  # a caller does not wait behind them
    for _ in range(3):
        assert not site.follows.is_current(OWNER, 1)
        site.tick(3)
        assert len(site.requests) == REQUESTS_MAX
        site.exchange(3)
    assert site.follows.is_current(OWNER, 1)


def test_request_to_a_former_owner_frees_its_place():
    site = Site(REQUESTS_MAX + 2)
    site.follows.ask_again(OWNER, site.rooms)
    site.tick(1)
    site.requests.clear()
    site.vacated.update(site.rooms[:-1])
    site.follows.recheck_owners(site.rooms)
    site.tick(1)
    assert [row.channel for request in site.requests for row in request.rows] == site.rooms[-1:]
